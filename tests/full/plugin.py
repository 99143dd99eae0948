"""`pytest -p tests.full.plugin --shard NAME` selects a shard's tests, and fails those that skip avoidably."""

from collections.abc import Generator
from pathlib import Path

import pytest

from tests.full.shards import SHARDS, collects, shard_of, suites_of

# Parts of the reasons that nothing installable can remove.
UNAVOIDABLE = (
    "needs compute capability",
    "this machine has a driver",
)
# The site's user is not root and has no other Python. These tests run in a shard outside it.
UNAVOIDABLE_ON_SITE = (
    "needs root",
    "the site's daemons are root's",
    "no image is built",
    "_PYTHON is not set",
    "does not work under conda's Python",
)
PACKAGES = (
    "bindfs buildah chromium cron debootstrap git iproute2 mariadb-server mmdebstrap munge nginx-light "
    "openssh-client prometheus slurm-client slurmctld slurmd slurmdbd strace systemd tini"
)
ADVICE = (
    f"make test-full needs root, `make setup`, and on Debian: apt-get install {PACKAGES}\n"
    "If no installation can avoid this skip, list it in tests/full/plugin.py."
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", choices=SHARDS, default="default", help="a shard of make test-full")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    name = config.option.shard
    if collection_path.match("test_*.py"):
        return not collects(name, str(collection_path.relative_to(config.rootpath))) or None
    return None


@pytest.hookimpl(trylast=True)  # after the conftest files have added their marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    kept, others = [], []
    for item in items:
        slow, needs_site = bool(item.get_closest_marker("slow")), "site" in item.fixturenames
        names = [
            shard_of(suite, item.nodeid) for suite in suites_of(item.nodeid, slow=slow, needs_site=needs_site)
        ]
        (kept if config.option.shard in names else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = kept


def fail_avoidable_skip(report, config: pytest.Config):
    if report.skipped and not hasattr(report, "wasxfail"):
        path, line, reason = report.longrepr
        allowed = UNAVOIDABLE + (UNAVOIDABLE_ON_SITE if SHARDS[config.option.shard].suite == "site" else ())
        if not any(text in reason for text in allowed):
            report.outcome, report.longrepr = "failed", f"{reason} ({path}:{line})\n{ADVICE}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator:
    return fail_avoidable_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator:
    return fail_avoidable_skip((yield), collector.config)
