"""A full heartbeat keeps what the supervisor and the other agents act on."""

import ast
import importlib
import json
import random
import zlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat, decode, encode
from ciuic.formats.protocol.memory import Forecast, MemoryReport
from ciuic.formats.protocol.non_finite import WEIGHTS, NonFinite
from ciuic.formats.protocol.peers import facts_of
from ciuic.formats.protocol.shortening import INFORMATIVE_HEALTH, NEEDED_HEALTH, PACKED
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.protocol.warm import cold_reason, cold_report
from ciuic.formats.snapshots.report import Mode, SnapshotReport, snapshot_report
from ciuic.messages import Message, code_of
from ciuic.states import AgentPhase, Phase, Source
from tests.stored.releases import CHECKOUT

ADDRESS = "fd00:1111:2222:3333:4444:5555:6666:7777"
SPENT = {"data": 0.01234, "forward": 0.41234, "backward": 0.81234, "optimizer": 0.11234, "wait": 0.02345}
SPENT |= {"other": 0.01234, "save": 0.01234, "evaluate": 0.01234}
DETAILS = (
    "1.234 0.01234 123 0.001234 0.01234 1234 1.234e+05 32 1.311e+05 5 1 1 0 0 4.123e-05 0 123456 152345.678"
)


def health_with(text):
    """Every entry, with `text` wherever its writer puts free text."""
    advice = Message("snapshot_server.raise_request")
    no_room = Message("snapshot_server.no_room", node=text, needed=123.456, available=1.234, advice=advice)
    reason = Message("snapshot_server.no_replica", node=text, reason=no_room)
    report = SnapshotReport(
        mode=Mode.LOCAL, reason=reason, step=10**9, held_bytes=10**13, flushed_bytes=10**13
    )
    link = {"addresses": [f"{ADDRESS}/64"], "tier": 1, "rate": 4e5, "default": False, "under": ["mlx5_0"]}
    forecast = Forecast(used=10**13, limit=10**13, machine=False, rate=10**9, left_s=10**6)
    return {
        "cold": cold_report(9, Message("agent.unreadable", error=text)),
        "comparison": {"began": True},
        "disk": {
            "folder": text,
            "step": 10**9,
            "next": False,
            "free": 10**15,
            "size": 10**13,
            "needed": 10**16,
        },
        "edited": {"files": [text] * 4, "count": 10**4},
        "folder": {"folder": text, "run": text},
        "gpus": {"drain": list(range(16)), "contained": list(range(16))},
        "memory": MemoryReport(generation=9, ends_s=10**9, writes=9, forecast=forecast),
        "network": {f"enp{index}s0f0np0": link | {"sinks": {ADDRESS: 65535}} for index in range(6)},
        "preflight": {"notes": [text] * 9, "problems": [text] * 9, "gpu_mib": 81559, "host_mib": 2_000_000},
        "runaway_output": {"omitted_bytes": 10**13, "files": (text, text)},
        "save_due": {"signal": "USR1"},
        "snapshots": report.encode() | {"server": {"address": ADDRESS, "port": 65535}},
        "stage": {"shards": 1, "of": 2, "problem": text},
        "timed": {"generation": 9, "ranks": [[100_000, SPENT, DETAILS]]},
        "times": {"at": 1798687442.779, "first_step": 10**9, "started": 1e6 / 3, "begun": 1e6 / 7},
        "unfit": {"why": text},
    }


def large_workers(count):
    """Every field is set, and to numbers that compress badly."""
    draw = random.Random(0).randrange
    return tuple(
        WorkerHeartbeat(
            rank=100_000 + index, local_rank=index, pid=draw(2**22), step=10**9 + draw(99), micro_step=draw(99),
            phase=Phase.OPTIMIZER, loss=draw(10**9) / 7, tokens=draw(10**15), idle_s=draw(10**8) / 1000,
            exit_code=-9 if index == 20 else None, exit_age_s=draw(10**6) / 1000, os_state="T", busy=0.99,
            quiet_s=1234.567, spent=SPENT, details=DETAILS, save_error="" if index else "文" * 500, source=Source.FRAMEWORK,
            stopped_s=1234.567, stopped_process="pt_data_worker (pid 4000001)", inactive_s=1234.567,
        )
        for index in range(count)
    )  # fmt: skip


def beat_with(**fields):
    return Heartbeat(
        node="n" * 40, attempt=99, generation=9, sequence=10**7, phase=AgentPhase.RUNNING, **fields
    )


def largest(count, text):
    ranks = (100_000,) * 4
    return beat_with(
        host="h" * 64,
        address=ADDRESS,
        done_code=1,
        workers=large_workers(count),
        orders_done=tuple(f"{index:032}" for index in range(16)),
        usual={phase.word: 12345.678 for phase in Phase},
        health=health_with(text),
        notes=tuple(f"{index} {text}" for index in range(8)),
        gpu_faults=(GpuFault(gpu=31, kind=FaultKind.UNUSABLE, detail="x" * 40, age_s=12345.67),) * 4,
        launched=True,
        non_finite=NonFinite(what=WEIGHTS, step=10**9, rank=100_000, training="t" * 32),
        training=TrainingStatus(step=10**9, total=10**10, live=True, exited=ranks, awaited=ranks, loss=1 / 3),
    )


def ordinary(count):
    workers = tuple(
        WorkerHeartbeat(
            rank=rank, local_rank=rank, pid=1234567, step=12001, phase=Phase.BACKWARD, loss=7 / 3, tokens=10**10,
            idle_s=0.123, spent=SPENT, details=DETAILS,
        )
        for rank in range(count)
    )  # fmt: skip
    health = health_with("text")
    return beat_with(
        workers=workers, health={name: health[name] for name in ("preflight", "snapshots", "times")}
    )


def progress(beat):
    return [(one.rank, one.pid, one.step, one.phase, one.exit_code, one.source) for one in beat.workers]


def written_entries():
    """The first argument of each call of the agent's `health(name, facts)`, and each `health[name] =`."""
    for path in (CHECKOUT / "src/ciuic/agent").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(func=ast.Attribute(attr="health"), args=[name, *_]):
                    pass
                case ast.Subscript(value=ast.Name(id="health"), slice=name, ctx=ast.Store()):
                    pass
                case _:
                    continue
            module = importlib.import_module(".".join(path.relative_to(CHECKOUT).with_suffix("").parts))
            yield name.value if isinstance(name, ast.Constant) else getattr(module, ast.unparse(name))


def test_every_entry_of_health_is_classified_and_in_the_largest_heartbeat():
    classified = sorted([*NEEDED_HEALTH, *INFORMATIVE_HEALTH])
    assert sorted(set(written_entries())) == classified, (
        "classify it in src/ciuic/formats/protocol/shortening.py"
    )
    assert sorted(health_with("")) == classified


@pytest.mark.parametrize("count", [22, 23, 28, 32])
def test_many_ranks_do_not_displace_the_snapshot_report(count):
    beat = ordinary(count)
    assert snapshot_report(decode(encode(beat))).step == 10**9
    assert PACKED.encode() not in encode(beat)


@pytest.mark.parametrize("count", [8, 16])
def test_the_ranks_times_fit_on_usual_nodes(count):
    assert {(it.spent == SPENT, it.details) for it in decode(encode(ordinary(count))).workers} == {
        (True, DETAILS)
    }


@given(st.integers(0, 32), st.text(min_size=1, max_size=4), st.integers(1, 500))
def test_what_policy_reads_fits_with_any_text(count, piece, repeats):
    check_kept(largest(count, piece * repeats))


@pytest.mark.parametrize("character", ["x", "文", "\N{ROCKET}", "\x1b", '"', "\udc80"], ids=ascii)
def test_what_policy_reads_fits_the_largest_heartbeat(character):
    check_kept(largest(32, character * 4096))


def check_kept(beat):
    found = decode(encode(beat))
    assert found.health.keys() >= NEEDED_HEALTH.keys()
    assert progress(found) == progress(beat)
    assert facts_of(found) == facts_of(beat)
    for name in ("orders_done", "usual", "gpu_faults", "non_finite", "training"):
        assert getattr(found, name) == getattr(beat, name)
    report = snapshot_report(found)
    assert replace(report, reason="") == replace(snapshot_report(beat), reason="")
    assert code_of(report.reason) == "snapshot_server.no_replica"
    inner = report.reason.args["reason"]
    assert (code_of(inner), inner.args["needed"]) == ("snapshot_server.no_room", 123.456)
    assert code_of(cold_reason(found.health, 9)) == "agent.unreadable"
    assert found.health["times"] == beat.health["times"]
    assert found.health["preflight"].items() >= {"gpu_mib": 81559, "host_mib": 2_000_000}.items()
    assert found.health["runaway_output"]["omitted_bytes"] == 10**13
    assert found.health["unfit"]["why"]
    assert [note[0] for note in found.notes[-3:]] == ["5", "6", "7"]


def test_shortening_leaves_the_agents_own_heartbeat_alone():
    beat = largest(32, "x" * 500)
    encode(beat)
    assert beat == largest(32, "x" * 500)


def test_timings_outlast_what_only_informs():
    beat = replace(ordinary(8), notes=("x" * 9000,), health={"stage": {"problem": "x" * 9000}})
    assert decode(encode(beat)).workers == beat.workers


@pytest.mark.parametrize("facts", [{"step": 7}, 7])
def test_an_unclassified_entry_is_kept(facts):
    beat = replace(ordinary(32), health={"new": facts}, notes=("x" * 9000,))
    assert decode(encode(beat)).health == {"new": facts}


def test_an_entry_that_can_never_fit_is_dropped_alone_and_named():
    beat = ordinary(32)
    found = decode(encode(replace(beat, health={**beat.health, "new": {"steps": list(range(9000))}})))
    assert (found.health.keys(), progress(found)) == (beat.health.keys(), progress(beat))
    assert "beat: health entry new did not fit" in found.notes


def test_damaged_packed_workers_make_the_heartbeat_unknown():
    value = json.loads(encode(ordinary(1))[24:].rstrip(b"\0"))
    body = json.dumps(value | {PACKED: "0000"}).encode()
    assert decode(b"CIUICBT1%08x%08x" % (len(body), zlib.crc32(body)) + body) is None
