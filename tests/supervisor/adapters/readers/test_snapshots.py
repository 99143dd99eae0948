"""Flush orders, disk-only generations and resume records, through the files of a run directory."""

import time
from contextlib import closing, contextmanager

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import OrderKind, read_control
from ciuic.formats.protocol.heartbeat import HeartbeatFile
from ciuic.formats.snapshots.report import SNAPSHOTS, SnapshotReport
from ciuic.messages import Message, code_of, with_codes
from ciuic.slurm.scheduler.queue import LocalQueue
from ciuic.supervisor.adapters.executor import ActionExecutor
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.readers.flush import read_flush_results
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.model import actions as do
from ciuic.system.files import create_json
from tests.supervisor.adapters.readers.test_observer import CONFIG, _beat, _job
from tests.supervisor.core.make import BEGUN, failure
from tests.supervisor.runs import bare_run

PREPARE = do.Prepare(attempt=1, generation=2, members=("n0",), reason="")
GO = ev.GenerationWent(attempt=1, generation=2, members=("n0",), master="n0", port=4000)


@contextmanager
def supervisor(run, *bodies: ev.Body):
    """A supervisor that knows only what the files say."""
    with closing(JournalWriter(run, clock=time.time, epoch=1, guard=lambda: None)) as book:
        for body in bodies:
            book.append(body)
        yield ActionExecutor(
            journal=book, config=CONFIG, queue=LocalQueue(), clock=time.monotonic, say=lambda _: None
        )


def test_disk_only_outlives_the_supervisor_and_ends_with_its_generation(root) -> None:
    run = bare_run(root)
    with supervisor(run, *BEGUN[1:], failure(cause="nan", nodes=())) as hands:
        hands.execute(PREPARE)
    assert read_control(run).disk_only
    run.control.unlink()
    with supervisor(run) as hands:
        hands.execute(GO)
    assert read_control(run).disk_only
    resumed = ev.GenerationResumed(attempt=1, generation=2, step=0)
    with supervisor(run, resumed, failure(generation=2, cause="signal", signature="", nodes=())) as hands:
        hands.execute(do.Prepare(attempt=1, generation=3, members=("n0",), reason=""))
    assert not read_control(run).disk_only


def test_a_flush_is_idle_only_while_no_byte_is_written(root) -> None:
    run = bare_run(root)
    observer = Observer(run)
    with supervisor(run, *BEGUN[1:]) as hands, closing(HeartbeatFile(run.attempt(1).beat("n0"))) as beats:
        hands.execute(GO)

        def idle_s(now: int, written: int) -> float:
            beats.write(_beat(now, health={SNAPSHOTS: SnapshotReport(flushed_bytes=written).encode()}))
            return observer.poll(CONFIG, _job, now).flush_idle_s

        assert [idle_s(100, 0), idle_s(103, 0)] == [0, 0]
        for _ in range(2):
            hands.execute(do.Flush(attempt=1, order="flush-g0002", reason=""))
        assert [(item.id, item.kind) for item in read_control(run).orders] == [
            ("flush-g0002", OrderKind.FLUSH)
        ]
        assert [idle_s(104, 0), idle_s(107, 0), idle_s(110, 5), idle_s(112, 5)] == [0, 3, 0, 2]
        assert idle_s(500, 5) == 0, "the time for which nobody looked does not count"


def test_the_tier_and_the_fallback_come_from_the_resume_record(root) -> None:
    run = bare_run(root)
    with supervisor(run, *BEGUN[1:]) as hands:
        hands.execute(GO)
    run.attempt(1).path.mkdir()
    record = {"step": 5, "tier": "disk", "fallback": Message("recovery.not_flushed")}
    create_json(run.attempt(1).resume(2), with_codes(record))
    seen = Observer(run).poll(CONFIG, _job, 100.0)
    assert (seen.resume_tier, code_of(seen.resume_fallback)) == ("disk", "recovery.not_flushed")


def test_the_result_of_the_last_flush_is_observed(root) -> None:
    run = bare_run(root)
    with supervisor(run, *BEGUN[1:]) as hands:
        hands.execute(GO)
    place, message = run.attempt(1), Message("snapshot_server.flush_failed", reason="disk full")
    place.flush_claim(1).parent.mkdir(parents=True)
    for number, failed in ((1, False), (2, True)):
        create_json(place.flush_claim(number), {"node": "n0"})
        assert Observer(run).poll(CONFIG, _job, 100.0).flush_results == {}
        create_json(place.flush_result(number), with_codes({"failed": failed, "message": message}))
        assert Observer(run).poll(CONFIG, _job, 100.0).flush_results == {1: message if failed else ""}
    assert code_of(read_flush_results(run, 2, 1)[1]) == message.code
