"""A killed worker is answered without waiting for the next poll, and the probe for it is cheap."""

import os
import signal
from types import SimpleNamespace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.exits import write_exits
from ciuic.supervisor.adapters.leadership import take
from ciuic.supervisor.adapters.readers import kill_probe
from ciuic.supervisor.service.daemon import Clocks, Daemon, Options
from tests.supervisor.core.make import exit_of
from tests.waiting import wait_for


def test_no_stage_of_a_restart_waits_for_the_polling_interval(harness):
    run, gate = harness.standin_at(2)
    harness.gate(4)
    settings = run.directory.config.read_text()
    assert "tick_s = 0.1" in settings
    run.directory.config.write_text(settings.replace("tick_s = 0.1", "tick_s = 300.0"))
    harness.supervise()
    wait_for(lambda: run.events(ev.GenerationResumed))
    gate.kill()
    wait_for(lambda: run.events(ev.Recovered))
    assert [item.cause for item in run.events(ev.Judged)] == ["signal"]


def test_an_error_of_all_ranks_does_not_wait_for_the_polling_interval(harness):
    run, gate = harness.standin_at(2, "--fail-once-at=3", ranks=1)
    settings = run.directory.config.read_text()
    run.directory.config.write_text(settings.replace("tick_s = 0.1", "tick_s = 300.0"))
    harness.supervise()
    wait_for(lambda: run.events(ev.GenerationResumed))
    gate.open()
    wait_for(lambda: run.events(ev.Judged))
    assert [item.cause for item in run.events(ev.Judged)] == ["traceback"]


def record(run: RunDir, generation: int, rank: int, code: int, **changes) -> None:
    """With a later modification time of the directory, however coarse the file system's clock is."""
    directory = run.attempt(1).exits
    before = directory.stat().st_mtime if directory.exists() else 0
    write_exits(run, 1, generation, f"n{rank}", (exit_of(rank, code, **changes),))
    os.utime(directory, (before + 1, before + 1))


def test_only_a_kill_from_outside_is_reported_and_only_once(tmp_path):
    run = RunDir(path=tmp_path)
    probe = kill_probe.KillProbe(run)
    assert not probe.killed(1, 1, 8)
    for rank, (code, ordered) in enumerate([(1, False), (-signal.SIGTERM, False), (-signal.SIGKILL, True)]):
        record(run, 1, rank, code, ordered=ordered)
        assert not probe.killed(1, 1, 8)
    record(run, 1, 3, -signal.SIGKILL)
    assert probe.killed(1, 1, 8)
    record(run, 1, 4, -signal.SIGKILL)
    assert not probe.killed(1, 1, 8)
    assert not probe.killed(1, 2, 8)
    record(run, 2, 0, -signal.SIGKILL)
    assert probe.killed(1, 2, 8)


def test_an_error_is_reported_once_every_rank_has_failed(tmp_path):
    run = RunDir(path=tmp_path)
    probe = kill_probe.KillProbe(run)
    record(run, 1, 0, 1)
    assert not probe.killed(1, 1, 2)
    record(run, 1, 1, 1)
    assert probe.killed(1, 1, 2)
    record(run, 2, 0, 1)
    assert not probe.killed(1, 2, 0)  # their number is not known


def test_records_are_read_only_after_a_change_and_a_damaged_one_is_left_to_the_poll(tmp_path, monkeypatch):
    run, reads = RunDir(path=tmp_path), []
    record(run, 1, 0, -signal.SIGKILL)
    run.attempt(1).exit_record(1, "n0").write_text("{")
    read = kill_probe.read_exits
    monkeypatch.setattr(kill_probe, "read_exits", lambda *at: reads.append(at) or read(*at))
    probe = kill_probe.KillProbe(run)
    assert [probe.killed(1, 1, 8) for _ in range(5)] == [False] * 5
    assert len(reads) == 1


@pytest.mark.parametrize(("runs", "nodes", "probes"), [(1, 2, 100), (50, 2, 100), (1, 2048, 0), (256, 8, 0)])
def test_probes_are_ten_a_second_at_most_and_none_on_a_large_cluster(root, runs, nodes, probes):
    now, probed = [0.0], []

    def wait(seconds: float) -> bool:
        now[0] += seconds + 1e-9
        return False

    leadership = take(root)
    daemon = Daemon(root, leadership, Options(), print, Clocks(monotonic=lambda: now[0]))
    for number in range(runs):
        daemon._runs[str(number)] = SimpleNamespace(
            due_at=1e9, training_nodes=nodes, probe=lambda number=number: probed.append(number)
        )
    try:
        while now[0] < 10:
            daemon._sleep(SimpleNamespace(wait=wait))
    finally:
        daemon._pool.close()
        leadership.release()
    assert len(probed) == probes
    assert len(set(probed)) == min(runs, probes)
