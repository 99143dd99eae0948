import shutil

import pytest

from tests.ciuic_hook.resume.starts import Starts
from tests.ciuic_hook.resume.trials import Trials


@pytest.fixture
def make_starts(tmp_path):
    made = []

    def make(**checkpoint):
        made.append(Starts(tmp_path, **checkpoint))
        return made[-1]

    yield make
    for starts in made:
        starts.keeper.end()
        starts.remove_shared_memory()
        if starts.servers is not None:
            starts.servers.close()


@pytest.fixture
def trials(tmp_path, monkeypatch):
    made = Trials(tmp_path, monkeypatch)
    yield made
    shutil.rmtree(made.memory, ignore_errors=True)
