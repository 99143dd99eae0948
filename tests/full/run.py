"""Runs shards in turn, each after building what it needs, and prints a table of their results.

The variables DRIVER_CACHE, SITE_CACHE, HOSTS_CACHE, KUBERNETES_CACHE and MIRROR apply as for those suites' own targets.
"""

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree as ET

from pytest import ExitCode  # noqa: PT013

CHECKOUT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(CHECKOUT))  # run by hand, with -P

from tests.cluster.site import run as site  # noqa: E402
from tests.full import environments  # noqa: E402
from tests.full.shards import RUNNERS, SHARDS, shard_of  # noqa: E402

REPORTS = CHECKOUT / "build" / "junit"
ROW = "{:<20}{:>8}{:>8}{:>9}{:>9}  {}"


def runner(suite: str) -> list[str]:
    """Python's arguments, up to those of pytest."""
    if suite not in RUNNERS:
        return ["-m", "pytest"]
    words = [f"tests/{RUNNERS[suite]}/run.py"]
    if cache := os.environ.get(f"{suite.upper()}_CACHE"):
        words += ["--cache", cache]
    if suite != "driver":
        words += ["--mirror", os.environ.get("MIRROR", "")]
    return words if suite == "site" else [*words, "test"]


def run_shard(name: str, cache: Path, arguments: list[str]) -> int:
    shard, variables = SHARDS[name], dict(os.environ)
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    try:
        if shard.suite not in RUNNERS:
            variables |= environments.build(cache)
        if name == shard_of("slow", "tests/cluster/test_site_start.py") and os.geteuid() == 0:
            site.Cache(site.CACHE, os.environ.get("MIRROR", "")).build()
    except site.SiteError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 1
    options = [
        "-p",
        "tests.full.plugin",
        f"--shard={name}",
        f"-n{shard.workers}",
        "--continue-on-collection-errors",
    ]
    command = [sys.executable, "-P", *runner(shard.suite), *options, *arguments]
    return subprocess.call(command, cwd=CHECKOUT, env=variables)


def counts(report: Path) -> list[int | str]:
    """Passed, failed and skipped tests. An expected failure has passed."""
    try:
        cases = ET.parse(report).iter("testcase")
    except (OSError, ET.ParseError):
        return ["-"] * 3
    found = [{part.tag for part in case if part.get("type") != "pytest.xfail"} for case in cases]
    failed = sum(bool(tags & {"failure", "error"}) for tags in found)
    skipped = sum("skipped" in tags and "error" not in tags for tags in found)
    return [len(found) - failed - skipped, failed, skipped]


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=CHECKOUT / "build" / "full", help="the environments")
    parser.add_argument("--shard", action="append", choices=SHARDS, metavar="NAME", help="default: all")
    parser.add_argument("pytest", nargs="*", help="after --, arguments for pytest")
    options = parser.parse_args(arguments)
    REPORTS.mkdir(parents=True, exist_ok=True)
    rows, codes = [("shard", "passed", "failed", "skipped", "minutes", "result")], set()
    for name in options.shard or SHARDS:
        print(f"shard {name}", flush=True)
        report, started = REPORTS / f"{name}.xml", time.monotonic()
        report.unlink(missing_ok=True)
        code = run_shard(name, options.cache.resolve(), [f"--junitxml={report}", *options.pytest])
        result = {ExitCode.OK: "ok", ExitCode.NO_TESTS_COLLECTED: "no tests"}.get(code, "FAILED")
        rows.append((name, *counts(report), f"{(time.monotonic() - started) / 60:.1f}", result))
        codes.add(code)
    print("", *(ROW.format(*row) for row in rows), sep="\n")
    if options.pytest:  # they may select nothing in some of the shards
        codes.discard(ExitCode.NO_TESTS_COLLECTED)
    return int(codes != {ExitCode.OK})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
