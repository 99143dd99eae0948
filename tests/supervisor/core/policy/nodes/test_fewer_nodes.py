"""A run with job.min_nodes continues in its job on the nodes that are left."""

import re
from dataclasses import replace
from itertools import combinations

import pytest

from ciuic.config.memory.estimate import ModelFacts
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault
from ciuic.formats.protocol.speed import Details
from ciuic.formats.snapshots.report import SNAPSHOTS, SnapshotReport
from ciuic.messages import localize
from ciuic.states import JobState, Phase, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.events import DESCRIPTIONS
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.metrics_window import Curve, MetricsSeen, Pace, row_from
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy import notices
from ciuic.supervisor.core.policy.decide import decide
from tests.supervisor.core.make import BEGUN, NOW, bare, control, events, failure, node, seen, worker
from tests.supervisor.runs import config_of

ALL = ("n0", "n1", "n2", "n3")
FULL = (*BEGUN[:3], replace(BEGUN[3], members=ALL), *BEGUN[4:])


def lost(*names, generation=1):
    return failure(
        generation=generation, verdict="node-lost", cause="node-failure", signature="", nodes=names
    )


THREE = (
    lost("n3"),
    ev.GenerationIntended(
        attempt=1, generation=2, members=ALL[:3], reason="", reduced="3 of 4", micro_batch=3
    ),
    ev.GenerationWent(attempt=1, generation=2, members=ALL[:3], master="n0", port=4000),
    ev.GenerationResumed(attempt=1, generation=2, step=7),
)


def config(least=2, job=(), **sections):
    batch = {"global_batch_size": 16, "micro_batch_size": 4, **sections.pop("batch", {})}
    job = {"executor": "slurm", "nodes": 4, "min_nodes": least, "command": [], **dict(job)}
    return config_of(job=job, batch=batch, **sections)


def look(*dead, generation=1, members=ALL, count=4, beat=(), **changes):
    nodes = [
        (node if f"n{n}" in members else bare)(
            n,
            silent_s=500.0 if f"n{n}" in dead else 0.4,
            generation=1 if f"n{n}" in dead else generation,
            **dict(beat),
        )
        for n in range(count)
    ]
    return seen(
        *nodes, generation=generation, members=members, control=control(generation=generation), **changes
    )


def after_loss(*dead, **changes):
    return look("n3", *dead, generation=2, members=ALL[:3], **changes)


def answer(observation, settings, *bodies, at=9_000.0):
    history = fold(events(*FULL, *bodies, at=at))
    verdict = judge(observation, history, settings, NOW)
    return {type(item): item for item in decide(history, observation, verdict, settings, NOW)}


def test_every_loss_keeps_the_largest_allowed_size_in_the_old_order():
    losses = [dead for count in (1, 2, 3) for dead in combinations(ALL, count)]
    for dead in losses:
        for least in range(5):
            done = answer(look(*dead), config(least), lost(*dead))
            left = tuple(name for name in ALL if name not in dead)
            if 0 < least <= len(left):
                assert done[do.Prepare].members == left
                assert f"{len(left)} of 4 nodes" in done[do.Tell].alert.text["en"]
                assert f"4 个节点中的 {len(left)} 个" in done[do.Tell].alert.text["zh"]
            else:
                assert do.Prepare not in done
                assert (f"job.min_nodes is {least}" in done[do.Cancel].reason) == bool(least)


@pytest.mark.parametrize("cause", ["gpu-oom", "host-oom", "traceback"])
def test_the_snapshot_is_flushed_when_the_smaller_size_fails(cause):
    resumed = replace(THREE[3], step=57, tier="peer")
    observation = after_loss(beat={"health": {SNAPSHOTS: SnapshotReport(step=57).encode()}})
    done = answer(observation, config(), *THREE[:3], resumed, failure(generation=2, cause=cause, step=57))
    assert do.Flush in done
    assert not done.keys() & {do.Cancel, do.Prepare}


def test_a_spare_comes_first():
    order = answer(look("n1", count=5), config(job={"spare_nodes": 1}), lost("n1"))[do.Prepare]
    assert (order.members, order.reduced, order.micro_batch) == (("n0", "n2", "n3", "n4"), "", 0)


def test_a_late_heartbeat_is_awaited_before_its_node_is_done_without():
    observation = seen(node(0), node(1, silent_s=500.0), node(2, silent_s=6.0), node(3), members=ALL)
    done = answer(observation, config(), lost("n1"), at=NOW - 8)
    assert do.Prepare not in done
    assert "n2" in done[do.Wait].reason
    assert answer(observation, config(), lost("n1"))[do.Prepare].members == ("n0", "n3")


def test_a_node_that_the_shape_cannot_use_stands_by_for_the_next_loss():
    settings = config(deepspeed={"expert_parallel": 2, "zero_stage": 2})
    order = answer(look("n1"), settings, lost("n1"))[do.Prepare]
    assert order.members == ("n0", "n2")
    intended = ev.GenerationIntended(
        attempt=1, generation=2, members=order.members, reason="", reduced=order.reduced, micro_batch=4
    )
    told = DESCRIPTIONS[ev.GenerationIntended](decode(encode(events(intended)[0])).body)
    assert "not on 3 nodes: the number of ranks (3) is not a multiple of deepspeed.expert_parallel" in told
    assert "不能用 3 个节点" in localize(told, "zh")
    later = look("n1", "n2", generation=2, members=order.members)
    again = answer(later, settings, lost("n1"), intended, lost("n2", generation=2))
    assert again[do.Prepare].members == ("n0", "n3")


@pytest.mark.parametrize(
    ("job", "reported", "outcome"),
    [
        ({"gpu_memory_gib": 4}, 80, "rejected"),
        ({"partition": "h100"}, 4, "rejected"),
        ({"partition": "t4"}, 0, "rejected"),
        ({"partition": "t4"}, 80, "fits"),
        ({}, 0, "unchecked"),
    ],
)
def test_a_size_that_would_not_fit_is_not_tried(job, reported, outcome):
    model = {"hidden_size": 4096, "intermediate_size": 16384, "layers": 16, "dense_layers": 16}
    settings = config(job={"gpus_per_node": 1, **job}, model=model, deepspeed={"zero_stage": 3})
    observation = look(
        "n1",
        beat={"health": {"preflight": {"gpu_mib": reported << 10}}},
        model=ModelFacts(vocabulary=32_000, packed=False, settings={}),
    )
    done = answer(observation, settings, lost("n1"))
    if outcome == "rejected":
        assert do.Prepare not in done
        assert re.search(r"not on 3 nodes.*would need an estimated [\d.]+ GiB", done[do.Cancel].reason)
    else:
        assert ("memory was not checked" in done[do.Prepare].reduced) == (outcome == "unchecked")


def test_a_node_that_stays_lost_is_no_failure():
    taken = QueueReading(state=JobState.RUNNING, job_id="77", nodes=ALL[:3])
    for observation in (after_loss(), after_loss(job=taken)):
        assert judge(observation, fold(events(*FULL, *THREE)), config(), NOW).kind is VerdictKind.HEALTHY


def test_further_failures_keep_the_size_shrink_it_or_take_a_node_back():
    crash = failure(generation=2, step=9)
    assert answer(after_loss(), config(), *THREE, crash)[do.Prepare].members == ALL[:3]
    second = lost("n0", generation=2)
    assert answer(after_loss("n0"), config(), *THREE, second)[do.Prepare].members == ("n1", "n2")
    assert do.Cancel in answer(after_loss("n0"), config(3), *THREE, second)
    back = look(generation=2, members=ALL[:3])
    assert answer(back, config(), *THREE, crash)[do.Prepare].members == ALL[:3], "it is still excluded"
    for settings in (config(supervisor={"exclude_hours": 0.01}), config(job={"executor": "local"})):
        order = answer(back, settings, *THREE, crash)[do.Prepare]
        assert (order.members, order.reduced) == (ALL, "")


@pytest.mark.parametrize(
    "changes",
    [
        {"cause": "gpu-oom", "step": 50},
        {"cause": "host-oom", "step": 50},
        {"cause": "config"},
        {"verdict": "refused", "cause": "checkpoint"},
        {"verdict": "hung", "cause": "hang"},
    ],
)
def test_a_size_that_fails_leads_to_a_full_job_and_never_ends_the_run(changes):
    settings = config(supervisor={"rules": {"gpu-oom": {"retry": "never"}}, "max_failures": 1})
    failed = failure(generation=2, **changes)
    assert (
        "could not train on 3 of 4 nodes" in answer(after_loss(), settings, *THREE, failed)[do.Cancel].reason
    )
    ended = after_loss(job=QueueReading(state=JobState.ENDED_CANCELLED, job_id="77"))
    done = answer(ended, settings, *THREE, failed, ev.CancelIntended(attempt=1, reason=""))
    assert (done[do.Submit].attempt, done[do.Submit].exclude) == (2, ("n3",))


def test_running_out_of_memory_on_fewer_nodes_is_not_the_first_of_two_equal_failures():
    short = failure(generation=2, cause="gpu-oom")
    full = ev.GenerationIntended(attempt=1, generation=3, members=ALL, reason="")
    done = answer(look(generation=3), config(), *THREE, short, full, replace(short, generation=3))
    assert done[do.Prepare].members == ALL


def test_a_job_never_starts_on_fewer_nodes():
    left = failure(cause="launch", nodes=("n3",), signature="")
    history, observation = fold(events(*FULL[:3], left)), look("n3", members=())
    actions = decide(history, observation, judge(observation, history, config(), NOW), config(), NOW)
    (cancel,) = (item for item in actions if isinstance(item, do.Cancel))
    assert "a job starts only at full size" in cancel.reason


def test_a_local_run_goes_on_without_a_faulty_gpu():
    faulty = node(1, gpu_faults=(GpuFault(gpu=0, kind=FaultKind.XID, detail="79"),))
    observation = seen(node(0), faulty, node(2), node(3), members=ALL)
    done = answer(observation, config(job={"executor": "local"}), replace(lost("n1"), cause="gpu-hardware"))
    assert done[do.Prepare].members == ("n0", "n2", "n3")


def test_learned_timeouts_grow_with_the_load_of_a_node():
    settings = config(monitor={"hang_floor_s": 1.0, "hang_factor": 10.0, "hang_grace_s": 0.0})

    def kind(idle_s, generation, members, *bodies):
        nodes = [
            node(n, worker(n, idle_s=idle_s, phase=Phase.BACKWARD), generation=generation)
            for n in range(len(members))
        ]
        observation = seen(
            *nodes, generation=generation, members=members, control=control(generation=generation)
        )
        return judge(observation, fold(events(*FULL, *bodies)), settings, NOW).kind

    assert kind(12.0, 1, ALL) is VerdictKind.HUNG
    assert kind(12.0, 2, ALL[:3], *THREE) is VerdictKind.HEALTHY
    assert kind(14.0, 2, ALL[:3], *THREE) is VerdictKind.HUNG


def curve(generation, usual_s, recent_s):
    pace = Pace(usual_s=usual_s, spread_s=0.0, recent_s=recent_s, since=5, tokens=2048.0)
    return MetricsSeen(attempt=1, generation=generation, step=10, pace=pace)


def test_the_step_time_of_fewer_nodes_is_a_new_baseline():
    found = Curve()
    for step in range(400):
        generation, ranks, seconds = (1, 4, 2.0) if step < 200 else (2, 3, 3.0)
        row = {"step": step, "step_s": seconds, "global_batch": 16, "micro_steps": 1, "ranks": ranks}
        found.add(row_from(row, (1, generation)))
    pace = found.poll(slow_s=180.0, sigma=6.0, least_scale=1.0).pace
    assert (pace.usual_s, pace.recent_s) == (3.0, 3.0)

    slow = look(curve=curve(1, 2.0, 3.0))
    noticed = judgement(slow, judge(slow, fold(events(*FULL)), config(), NOW))
    (over,) = notices.over(
        fold(events(*FULL, noticed, *THREE)), after_loss(curve=curve(2, 3.0, 3.0)), config()
    )
    assert over.cause == "slow"


@pytest.mark.parametrize(("work", "suspects"), [((6.0, 5.0, 5.0), ()), ((6.0, 7.0, 5.0), (1,))])
def test_a_rank_with_one_more_sample_is_no_straggler(work, suspects):
    sizes = [Details(size=size).packed() for size in (6, 5, 5)]
    nodes = [node(n, worker(n, spent={"forward": work[n]}, details=sizes[n]), generation=2) for n in range(3)]
    observation = replace(after_loss(curve=curve(2, 5.0, 7.0)), nodes=tuple(nodes))
    verdict = judge(observation, fold(events(*FULL, *THREE)), config(), NOW)
    assert (verdict.kind, verdict.suspects) == (VerdictKind.SLOW, suspects)


def test_no_spare_replaces_the_node_that_runs_a_script():
    script = config(
        0, job={"spare_nodes": 1, "command": ["a"], "launch": "once"}, checkpoint={"resume": "self"}
    )
    assert answer(look("n1", count=5), script, lost("n1"))[do.Prepare].members == ("n0", "n2", "n3", "n4")
    done = answer(look("n0", count=5), script, lost("n0"))
    assert do.Prepare not in done
    assert "n0 runs the script" in done[do.Cancel].reason
