"""After a failure that snapshots or parking may have caused, the next start goes without them."""

import signal
from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.messages import Message, code_of
from ciuic.states import Cause, JobState, Phase, RunState, Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import QueueReading, ResumeFacts
from ciuic.supervisor.core.model.precautions import PARKING, SNAPSHOTS, WITHOUT, goes_without, with_precaution
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.model.warm import why_cold
from ciuic.supervisor.core.policy.budget import counted
from ciuic.supervisor.core.policy.rollback import stop_or_go
from tests.ciuic_hook.resume.test_policy import config, running, went
from tests.supervisor.core.make import NOW, exit_of, failure, history, node, seen
from tests.supervisor.core.policy.test_decide import CONFIG, act, only
from tests.supervisor.core.policy.test_snapshots import KILL, MEMBERS, SAVED, alert_of, health, story
from tests.supervisor.core.world import small_config

SCRIPT = config()
OOM = "OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB"
ILLEGAL = "RuntimeError: CUDA error: an illegal memory access was encountered"
LARGE = 10**9
GPU_OOM = failure(cause="gpu-oom", step=57, signature="gpu-oom|x", limits={WITHOUT: SNAPSHOTS})
AT_START = failure(step=0, limits={WITHOUT: PARKING})


def raised(error: str, **changes):
    kind, _, text = error.partition(": ")
    return exit_of(1, 1, exception_type=kind, exception_text=text, **changes)


def in_training(end, past=None, settings=CONFIG, **report):
    observation = seen(node(0, health=health()), node(1, health=health(**report)), exits=(end,))
    return judge(observation, past or history(), settings, NOW)


def starting(*ends, parking=True, generation=1):
    facts = ResumeFacts(parking=parking, only_imported=parking)
    found = running(generation, facts=facts, step=0, source=Source.PROCESS, phase=Phase.UNKNOWN)
    return replace(found, exits=tuple(replace(it, source=Source.PROCESS, phase=Phase.UNKNOWN) for it in ends))


@pytest.mark.parametrize(
    ("end", "settings", "report", "suspected"),
    [
        (raised(OOM), SCRIPT, {"held_bytes": 1}, True),
        (raised(ILLEGAL), SCRIPT, {"held_bytes": 1}, True),
        (raised(OOM), CONFIG, {}, True),  # the first snapshot is not in the heartbeat yet
        (raised(OOM), SCRIPT, {}, False),
        (raised(OOM), small_config(checkpoint={"memory": False}), {}, False),
        (raised(OOM, step=0), CONFIG, {"held_bytes": 1}, False),
        (raised("RuntimeError: bug"), CONFIG, {"held_bytes": LARGE}, False),
        (raised("MemoryError: "), CONFIG, {"held_bytes": LARGE}, True),
        (raised("MemoryError: "), CONFIG, {"released_bytes": LARGE}, True),
        (raised("MemoryError: "), CONFIG, {"held_bytes": 10**6}, False),
    ],
)
def test_what_snapshots_may_have_caused(end, settings, report, suspected):
    verdict = in_training(end, settings=settings, **report)
    assert verdict.failed
    assert (verdict.limits.get(WITHOUT) == SNAPSHOTS) is suspected


@pytest.mark.parametrize("state", [JobState.RUNNING, JobState.ENDED_FAILED])
@pytest.mark.parametrize(
    ("report", "suspected"),
    [
        ({"held_bytes": LARGE, "near_limit": True}, True),
        ({"released_bytes": LARGE, "near_limit": True}, True),
        ({"held_bytes": LARGE}, False),
        ({"near_limit": True}, False),
    ],
)
def test_a_node_that_is_lost_near_its_memory_limit(state, report, suspected):
    lost = node(1, alive=False, health=health(**report))
    verdict = judge(seen(node(0), lost, job=QueueReading(state=state, job_id="77")), history(), CONFIG, NOW)
    assert verdict.cause is Cause.NODE_FAILURE
    assert (WITHOUT in verdict.limits) is suspected


@pytest.mark.parametrize(("step", "suspected"), [(10, False), (5, True)])
def test_what_has_happened_at_this_step_without_snapshots_is_not_theirs(step, suspected):
    past = history(replace(GPU_OOM, step=step, limits={}), went(2))
    look = JudgeInput(observation=seen(generation=2), history=past, config=CONFIG, now=NOW)
    verdict = Verdict(kind=VerdictKind.CRASHED, cause=Cause.GPU_OOM, reason="", step=10)
    assert (WITHOUT in with_precaution(look, verdict).limits) is suspected


def test_the_memory_of_a_node_that_survives_does_not_count():
    tight = node(0, health=health(held_bytes=LARGE, near_limit=True))
    assert WITHOUT not in judge(seen(tight, node(1, alive=False)), history(), CONFIG, NOW).limits


@pytest.mark.parametrize("limits", [GPU_OOM.limits, {"snapshot_bytes": LARGE}], ids=["now", "release 0.3"])
def test_it_outlasts_a_checkpoint_and_a_job_but_not_a_resume(limits):
    bodies = story(replace(GPU_OOM, limits=limits), ("memory", 57, KILL))
    bodies.append(replace(SAVED, step=90, generation=2))
    found = [goes_without(SNAPSHOTS, history(*bodies), at) for at in ((1, 1), (1, 2), (1, 3), (2, 1))]
    assert found == [False, True, True, True]
    assert not goes_without(PARKING, history(*bodies), (1, 2))
    resumed = ev.AttemptIntended(attempt=2, reason=Message("request.resumed_by", by="user"), tag="t")
    assert not goes_without(SNAPSHOTS, history(*bodies, resumed), (2, 1))


@pytest.mark.parametrize("first", [GPU_OOM, AT_START, replace(AT_START, cause="config")])
def test_it_stops_no_run_and_uses_no_budget(first):
    strict = small_config(supervisor={"max_failures": 1, "same_failure_limit": 1})
    assert stop_or_go(history(first), first, strict) is None
    assert not counted(history(first))
    assert stop_or_go(
        history(first), first, small_config(supervisor={"rules": {first.cause: {"retry": "never"}}})
    )


@pytest.mark.parametrize("first", [GPU_OOM, AT_START])
def test_the_same_error_without_them_is_the_programs_and_stops_the_run(first):
    past = history(*story(first, ("disk", 0, replace(first, limits={}))))
    assert "2 times in a row" in stop_or_go(past, past.newest.newest.failure, CONFIG).en
    assert not goes_without(first.limits[WITHOUT], past, (1, 3))


@pytest.mark.parametrize(
    ("cause", "step", "off"), [("gpu-error", 80, False), ("gpu-error", 0, True), ("host-oom", 80, True)]
)
def test_snapshots_come_back_if_a_gpu_error_recurs_in_training(cause, step, off):
    first = replace(GPU_OOM, cause=cause, signature="")
    past = history(*story(first, ("memory", 57, replace(first, step=step, limits={}))), went(3))
    assert goes_without(SNAPSHOTS, past, (1, 3)) is off
    nodes = [node(number, generation=3, health=health(held_bytes=LARGE)) for number in (0, 1)]
    look = JudgeInput(observation=seen(*nodes, generation=3), history=past, config=CONFIG, now=NOW)
    again = Verdict(
        kind=VerdictKind.CRASHED, cause=Cause(cause), reason="", step=99, entry="cuda-illegal-access"
    )
    assert with_precaution(look, again) == again


@pytest.mark.parametrize(
    ("error", "suspected"),
    [
        ("RuntimeError: bug", True),
        ("RuntimeError: Triton Error [CUDA]: initialization error", True),
        ("RuntimeError: CUDA driver initialization failed, you might not have a CUDA gpu.", True),
        ("ValueError: Your setup doesn't support bf16/gpu.", True),
        ("ImportError: this library needs a GPU", True),
        ("ModuleNotFoundError: No module named 'peft'", False),
        ("ImportError: cannot import name 'AdamW' from 'transformers'", False),
        ("ImportError: libcudnn.so.9: cannot open shared object file: No such file or directory", False),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'data/train.json'", False),
        ("SyntaxError: invalid syntax", False),
        ("NameError: name 'modle' is not defined", False),
        (OOM, False),
    ],
)
def test_what_parking_may_have_raised(error, suspected):
    end = raised(error, step=0)
    verdict = judge(starting(end), history(), SCRIPT, NOW)
    assert (verdict.limits.get(WITHOUT) == PARKING) is suspected
    assert verdict.cause is not Cause.GPU_HARDWARE or not verdict.nodes
    assert WITHOUT not in judge(starting(end, parking=False), history(), SCRIPT, NOW).limits


@pytest.mark.parametrize(
    ("code", "suspected"),
    [(-signal.SIGSEGV, True), (-signal.SIGABRT, True), (-signal.SIGKILL, False), (3, False)],
)
def test_parking_may_cause_a_crash_but_no_kill_or_plain_exit(code, suspected):
    verdict = judge(starting(exit_of(1, code, step=0)), history(), SCRIPT, NOW)
    assert verdict.failed
    assert (WITHOUT in verdict.limits) is suspected


@pytest.mark.parametrize("kind", [VerdictKind.HUNG, VerdictKind.STALLED])
def test_parking_may_cause_a_hang(kind):
    look = JudgeInput(observation=starting(), history=history(), config=SCRIPT, now=NOW)
    verdict = with_precaution(look, Verdict(kind=kind, cause=Cause.HANG, reason="", step=0))
    assert (WITHOUT in verdict.limits) is (kind is VerdictKind.HUNG)


def test_parking_is_not_suspected_once_the_job_has_trained():
    end = raised("RuntimeError: bug", step=0)
    later = judge(starting(end, generation=2), history(KILL, went(2)), SCRIPT, NOW)
    stepped = [
        judge(replace(starting(), exits=(item,)), history(), SCRIPT, NOW)
        for item in (replace(end, step=3), replace(end, source=Source.ACTIVITY))
    ]
    assert all(item.failed and WITHOUT not in item.limits for item in (later, *stepped))


def test_a_script_that_has_not_shown_how_it_resumes_starts_again_without_parking():
    actions = act(history(AT_START), starting(), SCRIPT)
    assert only(actions, do.Prepare).generation == 2
    assert "parks no ranks" in alert_of(actions)
    past = history(AT_START, ev.GenerationIntended(attempt=1, generation=2, members=MEMBERS, reason=""))
    assert code_of(why_cold(past, (1, 2))) == "warm.no_parking"
    saved = replace(starting(), resume=ResumeFacts(parking=True, only_imported=False))
    assert only(act(history(AT_START), saved, SCRIPT), do.SetState).state is RunState.FAILED
