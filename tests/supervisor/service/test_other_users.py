"""A run that fails on a private record, as a real second user and the alerts' receiver see it."""

import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.waiting import wait_for

RECORD = "Jane Doe, born 1971-03-02"
PROGRAM = f"""\
open("own", "w").close()
print({RECORD!r}, flush=True)
int({RECORD!r})
"""
ALICE, BOB, TEAM = 61001, 61002, 61000


def test_neither_files_nor_alerts_show_the_programs_text(harness) -> None:
    (harness.project / "train.py").write_text(PROGRAM)
    settings = ["alerts.wecom.language=en", "supervisor.max_failures=1"]
    run = harness.run(sys.executable, "train.py", "--patient=Doe", settings=settings)
    harness.supervise()
    run.wait_for_end("failed")
    wait_for(lambda: not run.history().outbox, what="the last alert")
    alerts = "\n".join(harness.bot.texts())
    assert "ValueError: " in alerts
    assert "train.py:3" in alerts
    assert not any(word in alerts for word in ("Jane", "Doe", "1971"))
    assert RECORD in harness.ciuic("explain", run.id).stdout
    report = harness.project / harness.ciuic("report", run.id).stdout.strip()
    for path in (run.directory.path, harness.root.supervisor(os.getuid()).path, report):
        assert not path.stat().st_mode & 0o077
    (control := harness.project / "control").touch()
    assert (harness.project / "own").stat().st_mode == control.stat().st_mode


@pytest.fixture
def shared():
    """Outside pytest's folder, which only its owner can enter."""
    if os.getuid():
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).chmod(0o1777)
        (folder / "runs").mkdir()
        yield folder
    for uid in (ALICE, BOB):
        shutil.rmtree(f"/dev/shm/ciuic-{uid}", ignore_errors=True)


def as_user(uid: int, folder: Path, *command: str) -> subprocess.CompletedProcess[str]:
    environment = {"PATH": os.defpath, "HOME": str(folder), "LANG": "C.UTF-8", "PYTHONDONTWRITEBYTECODE": "1"}
    identity = {"user": uid, "group": uid, "extra_groups": [TEAM], "umask": 0o022}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False, **identity
    )


def ciuic(uid: int, folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    done = as_user(uid, folder, sys.executable, "-P", "-m", "ciuic", *arguments)
    assert "Traceback" not in done.stderr, done.stderr
    return done


def echo(uid: int, folder: Path, name: str) -> subprocess.CompletedProcess[str]:
    return ciuic(uid, folder, "run", "--follow", "--executor", "local", "--id", name, "--", "echo", RECORD)


def listed(uid: int, folder: Path) -> dict[str, str]:
    rows = json.loads(ciuic(uid, folder, "status", "--json").stdout)["runs"]
    return {row["run"]: row["state"] for row in rows}


@pytest.mark.slow
def test_users_of_a_public_root_do_not_see_each_other(shared) -> None:
    (shared / "runs").chmod(0o1777)
    assert (echo(ALICE, shared, "hers").returncode, echo(BOB, shared, "his").returncode) == (0, 0)
    assert not as_user(BOB, shared, "grep", "-rl", "--exclude-dir=his", "Doe", "runs").stdout
    assert listed(BOB, shared) == {"his": "completed"}
    for command in ("status", "logs", "cancel", "rm"):
        refused = ciuic(BOB, shared, command, "hers")
        assert refused.returncode
        assert "belongs to another user and is private" in refused.stderr
    taken = echo(BOB, shared, "hers")
    assert taken.returncode
    assert "owner" in taken.stderr or "belongs to" in taken.stderr
    for uid, other in ((ALICE, "his"), (BOB, "hers")):
        done = ciuic(uid, shared, "supervise", "--until-done")
        assert done.returncode == 0, done.stderr
        assert f"{other}:" not in done.stderr


@pytest.mark.slow
def test_a_group_reads_the_runs_of_a_root_that_was_opened_to_it(shared) -> None:
    os.chown(shared / "runs", ALICE, TEAM)
    (shared / "runs").chmod(0o2775)
    assert echo(ALICE, shared, "hers").returncode == 0
    assert stat.S_IMODE((shared / "runs/hers").stat().st_mode) == 0o2750
    assert listed(BOB, shared) == {"hers": "completed"}
    assert RECORD in ciuic(BOB, shared, "logs", "hers").stdout
    assert ciuic(BOB, shared, "supervise", "--until-done").returncode == 0
