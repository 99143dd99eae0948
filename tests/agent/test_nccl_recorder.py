"""Flight recorders on GPUs: NCCL's and Gloo's are separate, the host queues ahead, and NCCL's thread answers late."""

import json
import os
import pickle
import subprocess
import sys
import types
from pathlib import Path

import pytest

from ciuic.agent.diagnostics import collector, flight_recorder
from ciuic.formats.protocol.evidence import FLIGHT, NCCL, WAKE, WorkerEvidence
from ciuic.supervisor.core.detect.flight_recorder import Fault, findings
from ciuic_hook.shared.measuring.flight_recorder import recorded
from tests.agent.test_evidence import entry

OPEN = {"state": "scheduled", "retired": False}
CONTROL = {"process_group": ("1", "control")}


def queued(stuck, last):
    return [entry(seq, **(OPEN if seq >= stuck else {})) for seq in range(80, last + 1)]


def verdict(*dumps):
    workers = [
        WorkerEvidence(rank=rank, pid=1, collectives=flight_recorder.last_collectives({"entries": entries}))
        for rank, entries in enumerate(dumps)
    ]
    return next(((found.fault, found.seq, found.ranks) for found in findings(workers)), None)


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ([(100, 112), (100, 112), (100, 111)], (Fault.STUCK, 100, (0, 1, 2))),
        ([(100, 140), (100, 100), (100, 103)], (Fault.STUCK, 100, (0, 1, 2))),
        ([(101, 112), (100, 111), (100, 112)], (Fault.STUCK, 100, (0, 1, 2))),
        ([(100, 112), (100, 99), (100, 111)], (Fault.ABSENT, 100, (1,))),
    ],
)
def test_the_oldest_unfinished_collective_counts(ranks, expected):
    assert verdict(*(queued(*rank) for rank in ranks)) == expected


def test_a_mismatch_is_found_behind_a_long_queue():
    other = queued(100, 130)
    other[20] = entry(100, "nccl:broadcast", **OPEN)
    assert verdict(queued(100, 130), other, queued(100, 130)) == (Fault.MISMATCH, 100, (1,))


def test_the_parts_of_a_coalesced_call_end_with_it():
    calls = [entry(85, **OPEN), entry(85, "nccl:coalesced"), *queued(100, 112)[6:]]
    assert verdict(calls, calls) == (Fault.STUCK, 100, (0, 1))


@pytest.fixture
def record(monkeypatch):
    """The entries that the trainer writes when torch's two recorders hold these."""
    pytest.importorskip("torch.distributed")  # before its extension module is replaced

    def entries(nccl, gloo):
        def dump(found):
            return lambda *_: json.dumps({"entries": found, "pg_config": {}}, separators=(",", ":")).encode()

        c10d = types.SimpleNamespace(_dump_nccl_trace_json=dump(nccl), _dump_fr_trace_json=dump(gloo))
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "torch._C", types.SimpleNamespace(_distributed_c10d=c10d))
            return json.loads(recorded())["entries"]

    return entries


def test_a_rank_that_is_late_for_a_gloo_agreement_is_named(record):
    before = [entry(1, "gloo:all_reduce", **CONTROL)]
    waiting = [*before, entry(2, "gloo:all_reduce", **CONTROL, **OPEN)]
    dumps = [record(queued(100, 99), gloo) for gloo in (waiting, before, waiting)]
    assert verdict(*dumps) == (Fault.ABSENT, 2, (1,))
    # If the devices are stuck, it only matters that the host of one rank has got less far.
    dumps = [record(queued(100, 104), gloo) for gloo in (waiting, before, waiting)]
    assert verdict(*dumps) == (Fault.STUCK, 100, (0, 1, 2))


def test_calls_that_nccls_recorder_has_overwritten_put_nothing_out_of_turn(record):
    gloo = [entry(seq, "gloo:all_reduce", time_created_ns=seq * 10**9, **CONTROL) for seq in range(9)]
    nccl = [entry(500, time_created_ns=75 * 10**8)]
    calls = flight_recorder.last_collectives({"entries": record(nccl, gloo)})
    assert {call.group for call in calls} == {"0:default_pg", "1:control"}
    assert not any(call.out_of_turn for call in calls)


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ({"nccl": 1.1}, "nccl"),
        ({"nccl": 0.0, "program": 0.2}, "program"),
        ({"nccl": 1.1, "program": 9}, "nccl"),
    ],
)
def test_the_collector_waits_for_the_best_answer(tmp_path, monkeypatch, processes, answers, expected):
    """`answers`: after how many seconds of a made-up clock each is written."""
    page, now = tmp_path / "page", [0.0]
    ways = {"nccl": (f"{NCCL}0.pipe", f"{NCCL}0"), "program": (WAKE, FLIGHT)}
    for name in answers:
        os.mkfifo(f"{page}{ways[name][0]}")
    pipes = [os.open(f"{page}{ways[name][0]}", os.O_RDWR | os.O_NONBLOCK) for name in answers]

    def sleep(seconds):
        now[0] += seconds
        for name in (name for name, after in answers.items() if now[0] >= after):
            Path(f"{page}{ways[name][1]}").write_bytes(pickle.dumps({"entries": [entry(1, name)]}))

    clock = types.SimpleNamespace(monotonic=lambda: now[0], sleep=sleep)
    monkeypatch.setattr(flight_recorder, "time", clock)
    monkeypatch.setattr(collector, "time", clock)
    worker = processes.start(["sleep", "600"], stdin=subprocess.DEVNULL)
    subject = collector.Subject(rank=0, pid=worker.pid, page=str(page), phase="forward", step=1)
    found, _ = collector._poll(subject, deep=True, deadline=2.0)
    for pipe in pipes:
        assert os.read(pipe, 8).strip() == b"1"
        os.close(pipe)
    assert [call.name for call in found.collectives] == [expected], found.flight
