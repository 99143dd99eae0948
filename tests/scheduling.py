"""How tests share the machine under `pytest -n N --dist loadgroup`.

A file's tests run in one worker, so its fixtures are built once. Groups that mostly wait start first and the short
files fill the gaps. Tests marked `alone` run last, when all other workers have finished.

A shard of slow tests has few files, so its tests are handed out one by one.
"""

import fcntl
import os
from collections.abc import Generator
from pathlib import Path

import pytest

GROUPS = (
    ("tests/trainer/",),  # those that share a fork server and baseline runs
    ("tests/cluster/test_faults.py", "tests/cluster/test_submission.py"),
    ("tests/end_to_end/", "tests/cluster/test_training.py::test_recovered"),  # another fork server
    ("tests/cluster/",),
    (
        "tests/replicas/",
        "tests/node/test_stored.py",
        "tests/supervisor/service/test_mirror.py",
    ),  # one object store
)
# These wait for real processes, so they start before the files that only compute.
EARLY = (
    "tests/ciuic_hook/resume/",
    "tests/chaos/",
    "tests/cli/supervision/",
    "tests/supervisor/service/",
    "tests/supervisor/notify/",
    "tests/supervisor/adapters/",
    "tests/slurm/",
    "tests/supervisor/dashboard/",
)
_LOCK = pytest.StashKey[int]()


def placement(item: pytest.Item) -> tuple[int, str]:
    """(position in the queue, name of the group)."""
    path = item.nodeid.partition("::")[0]
    if item.get_closest_marker("alone"):
        return len(GROUPS) + 2, "alone"
    if "gpu_warm" in item.fixturenames and "warm" not in item.fixturenames:
        return 0, "simulated GPU"  # one fork server
    if "warm" in item.fixturenames and path == "tests/test_benchmarks_start.py":
        return 0, GROUPS[0][0]
    if path.startswith("tests/trainer/") and "warm" not in item.fixturenames:
        return len(GROUPS) + 1, path
    for number, prefixes in enumerate(GROUPS):
        if item.nodeid.startswith(prefixes):
            return number, prefixes[0]
    return len(GROUPS) + (not path.startswith(EARLY)), path


def placement_in_shard(item: pytest.Item) -> tuple[int, str]:
    """No group, unless the tests of a file share a costly fixture or this machine's settings."""
    path = item.nodeid.partition("::")[0]
    if item.get_closest_marker("alone"):
        return placement(item)
    shared = {
        name for name, found in item._fixtureinfo.name2fixturedefs.items() if found[-1].scope == "module"
    }
    return (0, path) if shared - {"cluster", "site"} or path.startswith("tests/node/") else (1, "")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not hasattr(config, "workerinput"):
        return
    place = placement if config.getoption("shard", "default") == "default" else placement_in_shard
    items.sort(key=lambda item: place(item)[0])
    for item in items:
        if group := place(item)[1]:
            item.add_marker(pytest.mark.xdist_group(group))
    config.stash[_LOCK] = os.open(Path(config.option.basetemp).parent, os.O_RDONLY)
    fcntl.flock(config.stash[_LOCK], fcntl.LOCK_SH)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # outside pytest-timeout: the wait is not the test's time
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if _LOCK in item.config.stash and item.get_closest_marker("alone") and item.config.option.loadgroup:
        fcntl.flock(item.config.stash[_LOCK], fcntl.LOCK_EX)
    return (yield)


def pytest_sessionfinish(session: pytest.Session) -> None:
    if _LOCK in session.config.stash:
        fcntl.flock(session.config.stash[_LOCK], fcntl.LOCK_UN)
