"""The guests that `run.py test` has started, and a new project on them for each test."""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.hosts.build import Image
from tests.hosts.cluster import CACHE_VARIABLE, STATE_VARIABLE, Hosts
from tests.hosts.project import Project, project_on


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(item.path).parent == Path(__file__).parent:
            item.add_marker(pytest.mark.slow)
            item.add_marker(pytest.mark.timeout(1200))
            item.add_marker(
                pytest.mark.skipif(STATE_VARIABLE not in os.environ, reason="runs in make test-hosts")
            )


@pytest.fixture
def hosts() -> Hosts:
    """All guests up and all nodes idle."""
    made = Hosts(Image(Path(os.environ[CACHE_VARIABLE])), Path(os.environ[STATE_VARIABLE]))
    made.heal()
    return made


@pytest.fixture
def projects(hosts: Hosts) -> Iterator[Callable[[str], Project]]:
    """Makes a project on "nfs3" or "nfs4"."""
    with contextlib.ExitStack() as stack:

        def make(disk: str) -> Project:
            made = stack.enter_context(project_on(hosts, disk))
            stack.callback(lambda: print(made.story()))  # pytest shows it when the test failed
            return made

        yield make


@pytest.fixture
def project(projects: Callable[[str], Project], request: pytest.FixtureRequest) -> Project:
    """On NFS 4, or where an indirect parameter says."""
    return projects(getattr(request, "param", "nfs4"))
