"""A run's disk that takes no data: alerts go out once, `status` names it, and the run recovers afterwards."""

import contextlib
import errno
import os
import subprocess
import time
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import Journal, JournalReader
from ciuic.supervisor.adapters.leadership import take
from ciuic.supervisor.service import full_disk
from ciuic.supervisor.service.daemon import Clocks, make_services
from ciuic.supervisor.service.reconcile import RunReconciler
from ciuic.system.files import FileLock, lock_is_held
from tests.supervisor.runs import bare_run, config_of, history
from tests.waiting import wait_for


def _refuse(number: int):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    return refuse


def test_an_event_that_fails_at_fsync_leaves_nothing_behind(root, monkeypatch) -> None:
    run = bare_run(root)
    before, journal = run.journal.read_bytes(), Journal(run.journal, clock=time.time, epoch=1)
    journal.replay()
    lock = FileLock(run.lock)
    monkeypatch.setattr(os, "fsync", _refuse(errno.EDQUOT))
    for write in (lambda: journal.append(ev.QueueAnswered()), lambda: lock.acquire("holder")):
        with pytest.raises(OSError, match="quota"):
            write()
    journal.close()
    assert run.journal.read_bytes() == before
    assert not lock_is_held(run.lock)


@pytest.mark.parametrize("seen_by_probe", [True, False])
@pytest.mark.parametrize(("number", "words"), [(errno.EDQUOT, "quota"), (errno.EROFS, "read-only")])
def test_one_alert_from_memory_and_an_all_clear(
    root, robot, monkeypatch, number, words, seen_by_probe
) -> None:
    monkeypatch.setenv("CIUIC_WECOM_KEY", robot.key)
    config = config_of(
        alerts={"wecom": {"base_url": robot.url, "language": "en"}},
        metadata={"labels": {"ciuic.io/watchdog": "true"}},
        supervisor={"observe_only": True},
    )
    run, leadership, now = bare_run(root, config=config), take(root), [time.time()]
    world = make_services(
        leadership, lambda _: None, clocks=Clocks(wall=lambda: now[0], monotonic=lambda: now[0])
    )
    supervision = RunReconciler(run, world)

    def rounds() -> None:
        for _ in range(12):
            now[0] += 6
            supervision.tick()
            world.alerts.wait(10)

    with monkeypatch.context() as broken:
        broken.setattr(Journal, "append", _refuse(number))
        if seen_by_probe:
            broken.setattr(full_disk, "probe", lambda _: OSError(number, words))
        rounds()
        (text,) = robot.texts()
        assert words in text
        assert str(run.path) in text
        assert words in supervision.shown.disk_problem
        assert supervision.broken
    rounds()
    supervision.release()
    leadership.release()
    assert ["writable again" in text for text in robot.texts()] == [False, True]
    assert (history(run).alerts_sent, history(run).outbox, supervision.broken) == (2, {}, False)


@pytest.mark.slow
def test_a_supervisor_that_starts_on_a_read_only_disk_alerts_and_then_takes_over(small) -> None:
    run = small.standin(steps=3, start=False)
    subprocess.run(["mount", "-o", "remount,ro", str(small.root.path)], check=True)
    small.supervise()
    wait_for(small.bot.texts, 60, "the alert about the disk")
    assert "只读" in small.bot.texts()[0]
    assert f"{small.root.path} is read-only" in small.ciuic("status", run.id).stdout
    subprocess.run(["mount", "-o", "remount,rw", str(small.root.path)], check=True)
    run.wait_for_end()
    assert sum("只读" in text for text in small.bot.texts()) == 1


def _fill(ballast: Path, what: str) -> None:
    with contextlib.suppress(OSError):
        for number in range(10_000):
            (ballast / str(number)).write_bytes(b"x" * (1 << 20) if what == "space" else b"")


@pytest.mark.slow
@pytest.mark.parametrize("supervised", ["before", "after", "restarted"])
@pytest.mark.parametrize("what", ["space", "inodes"])
def test_a_run_that_dies_on_a_full_disk_is_reported_and_recovers(small, what: str, supervised: str) -> None:
    ballast = small.root.path / ".ballast"
    ballast.mkdir()
    run, gate = small.standin_at(1)
    small.gate(3)
    if supervised != "after":
        first = small.supervise()
        run.wait_for_state("running")
    if supervised == "restarted":
        first.kill()
        first.wait()
    _fill(ballast, what)
    if supervised != "before":
        small.supervise()
    wait_for(small.bot.texts, 60, "the alert about the disk")
    gate.kill()
    wait_for(lambda: len(small.bot.texts()) > 1, 60, "the alert about the run")
    for arguments in ((), (run.id,)):
        assert f"{small.root.path} is full (no {what} left)" in small.ciuic("status", *arguments).stdout
    full, down = small.bot.texts()
    assert f"{small.root.path} 已满" in full
    assert "无法重启" in down
    for path in ballast.iterdir():
        path.unlink()
    wait_for(lambda: run.events(ev.Recovered) and not run.history().outbox, 90, "the recovery")
    assert sum("已满" in text for text in small.bot.texts()) == 2
    assert "is full" in small.ciuic("explain", run.id).stdout
    assert run.status()["disk_problem"] is None
    reader = JournalReader(run.directory.journal)
    numbers = [event.seq for event in reader.new()]
    assert (numbers, reader.problems) == (list(range(1, len(numbers) + 1)), [])
