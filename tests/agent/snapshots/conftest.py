"""Real snapshot servers, and generations of ranks on them."""

import contextlib

import pytest

from ciuic.formats.layout import RunDir
from tests.agent.snapshots.ranks import Ranks
from tests.snapshots import Servers


@pytest.fixture
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def nodes(tmp_path, cleanup):
    return lambda count, **settings: cleanup.enter_context(Servers(RunDir(path=tmp_path), count, **settings))


@pytest.fixture
def generation(cleanup):
    return lambda *given, **named: cleanup.enter_context(contextlib.closing(Ranks(*given, **named)))
