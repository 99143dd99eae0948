"""Which tests `make test` runs, and how tests share the machine under `pytest -n N --dist loadgroup`.

A test is `long`, and left to `make test-long`, if its stored duration says so or it needs a costly shared fixture.
`make durations` stores them anew. A new test has none, so it starts in `make test`.

A file's tests run in one worker, so its fixtures are built once. The longest groups start first. Tests marked `alone`
run last, when all other workers have finished. A shard of slow tests has few files, so its tests are handed out one
by one.
"""

import fcntl
import json
import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

STORED = Path(__file__).with_name("durations.json")
DURATIONS: dict[str, float] = json.loads(
    STORED.read_text()
)  # of a long test, or of a file's short tests together
LONG_S = 1.0
COSTLY = {"warm", "gpu_warm", "cluster", "endpoint", "browser"}
# These stay in `make test`: one real recovery for each kind of program, jobs on Slurm, and the wheel.
ESSENTIAL = (
    "tests/end_to_end/test_program_shapes.py::test_a_resume_from_memory_changes_no_result",
    "tests/end_to_end/test_lightning.py::test_after_a_kill_within_an_epoch_it_ends_as_it_does_without_ciuic",
    "tests/end_to_end/test_checked_resume.py::test_the_recovery_alert_says_verified_and_what_was_restored",
    "tests/end_to_end/test_plain_programs.py::test_a_plain_loop_resumes_by_its_step_and_shows_it",
    "tests/end_to_end/test_set.py::test_all_ranks_take_it_over_at_one_step_and_a_restart_keeps_it",
    "tests/cluster/test_submission.py::test_a_supervisor_killed_between_intent_and_outcome",
    "tests/cluster/test_submission.py::test_one_job_whatever_sbatch_says",
    "tests/install/test_wheel.py::test_the_wheel_holds_every_file_of_the_packages_under_three_names",
    "tests/install/test_wheel.py::test_bash_completes_commands",
)
GROUPS = (
    ("tests/cluster/test_faults.py", "tests/cluster/test_submission.py"),
    ("tests/cluster/",),
    (
        "tests/replicas/",
        "tests/node/test_stored.py",
        "tests/supervisor/service/test_mirror.py",
    ),  # one object store
)
_LOCK = pytest.StashKey[int]()


def is_long(item: pytest.Item) -> bool:
    if item.nodeid.startswith(ESSENTIAL):
        return False
    return DURATIONS.get(item.nodeid, 0) >= LONG_S or not COSTLY.isdisjoint(item.fixturenames)


def group_of(item: pytest.Item) -> str:
    path = item.nodeid.partition("::")[0]
    if item.get_closest_marker("alone"):
        return "alone"
    if "warm" in item.fixturenames:  # they share a fork server and baseline runs
        return "trainer" if path.startswith("tests/trainer/") else "trainer in whole runs"
    if "gpu_warm" in item.fixturenames:
        return "simulated GPU"
    return next((prefixes[0] for prefixes in GROUPS if path.startswith(prefixes)), path)


def longest_first(items: list[pytest.Item]) -> dict[pytest.Item, tuple[float, str]]:
    """Each test's (position in the queue, name of its group)."""
    groups = {item: group_of(item) for item in items}
    seconds = Counter[str]()
    for item, group in groups.items():
        seconds[group] += DURATIONS.get(item.nodeid, 0)
    return {
        item: (1 if group == "alone" else -seconds[group] - DURATIONS.get(group, 0), group)
        for item, group in groups.items()
    }


def placement_in_shard(item: pytest.Item) -> tuple[int, str]:
    """No group, unless the tests of a file share a costly fixture or this machine's settings."""
    path = item.nodeid.partition("::")[0]
    if item.get_closest_marker("alone"):
        return 2, "alone"
    shared = {
        name for name, found in item._fixtureinfo.name2fixturedefs.items() if found[-1].scope == "module"
    }
    return (0, path) if shared - {"cluster", "site"} or path.startswith("tests/node/") else (1, "")


class Recorder:
    """Collects the durations in the controlling process, and stores them at the end."""

    def __init__(self) -> None:
        self.seconds = Counter[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.seconds[report.nodeid.rpartition("@")[0] or report.nodeid] += (
            report.duration
        )  # xdist appends the group

    def pytest_sessionfinish(self) -> None:
        stored = Counter[str]()
        for test, seconds in self.seconds.items():
            stored[test if seconds >= LONG_S else test.partition("::")[0]] += seconds
        rounded = {name: round(seconds, 1) for name, seconds in sorted(stored.items()) if seconds >= LONG_S}
        STORED.write_text(json.dumps(rounded, indent=0) + "\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--store-durations", action="store_true", help=f"replace tests/{STORED.name}")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.store_durations and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in filter(is_long, items):
        item.add_marker(pytest.mark.long)
    if not hasattr(config, "workerinput"):
        return
    if config.getoption("shard", "default") == "default":
        wanted = config.option.markexpr
        unselected = {"slow", "long"} if "not long" in wanted else {"slow"}
        run = [item for item in items if unselected.isdisjoint(mark.name for mark in item.iter_markers())]
        places = longest_first(items) | longest_first(run)
    else:
        places = {item: placement_in_shard(item) for item in items}
    items.sort(key=lambda item: places[item][0])
    for item in items:
        if group := places[item][1]:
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
