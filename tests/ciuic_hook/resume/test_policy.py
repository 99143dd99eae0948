"""What the supervisor concludes from a custom script's checkpoints."""

from dataclasses import replace

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message, code_of
from ciuic.states import ControlPhase, JobState, Phase, RunState, Source
from ciuic.supervisor.core.alerting import failures
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.context import is_training, with_recorded_resume
from ciuic.supervisor.core.model.observation import (
    CheckpointNote,
    CheckpointReading,
    QueueReading,
    ResumeFacts,
)
from ciuic.supervisor.core.policy import observed_events, resuming
from ciuic.supervisor.core.policy.budget import stop_reason
from tests.supervisor.core.make import NOW, control, events, failure, history, node, seen, worker
from tests.supervisor.core.policy.test_decide import act, names, only
from tests.supervisor.core.world import small_config

MEMBERS = ("n0", "n1")
UNKNOWN = {"step": 0, "limits": {"step_known": False}}


def config(**checkpoint):
    base = small_config()
    return base.model_copy(
        update={
            "job": base.job.model_copy(update={"command": ["train"]}),
            "checkpoint": base.checkpoint.model_copy(update={"without_resume": "stop", **checkpoint}),
        }
    )


def saved(step: int, generation: int, training: str = "pattern") -> ev.CheckpointSeen:
    return ev.CheckpointSeen(step=step, attempt=1, generation=generation, training=training)


def went(generation: int) -> ev.GenerationWent:
    return ev.GenerationWent(attempt=1, generation=generation, members=MEMBERS, master="n0", port=1)


def running(generation: int = 1, *, facts: ResumeFacts, resume_step=None, **beat):
    nodes = [node(rank, worker(rank, **beat), generation=generation) for rank in (0, 1)]
    orders = control(generation=generation, phase=ControlPhase.GO, members=MEMBERS)
    return seen(*nodes, generation=generation, control=orders, resume=facts, resume_step=resume_step)


def test_only_a_step_above_the_highest_renews_the_budget():
    bodies = []
    for generation in (1, 2, 3):
        bodies += [went(generation), *(saved(step, generation) for step in (10, 20, 30))]
        bodies.append(failure(generation=generation, **UNKNOWN))
    assert len(history(*bodies).failures) == 3
    assert not history(*bodies, saved(40, 4)).failures
    assert not history(*bodies, saved(10, 4, "the next training")).failures


@pytest.mark.parametrize(("seconds", "stopped"), [(1, True), (3600, False)])
def test_unknown_steps_are_the_same_only_for_failures_at_the_start(seconds, stopped):
    past = history()
    for generation in (2, 3):
        last, at = failure(generation=generation, **UNKNOWN), 10_000.0 * generation
        past = fold([*events(went(generation), at=at), *events(last, at=at + seconds)], past)
    assert (stop_reason(past, last, small_config().supervisor) is not None) == stopped


@pytest.mark.parametrize(("failed", "exact"), [(UNKNOWN, True), ({}, False)])
def test_repeats_are_unknown_without_the_step_of_the_failure_or_of_the_resume(failed, exact):
    past = history(failure(**failed), went(2))
    observation = replace(running(2, facts=ResumeFacts(), resume_step=5), resume_exact=exact)
    found = observed_events.recovered(past, observation, NOW)
    assert not found.repeated_known
    assert Message("resume.repeats_unknown") in failures.recovered(past, found).text["en"]


def test_a_checkpoint_without_a_step_is_new_when_its_stamp_is():
    look = CheckpointReading(
        step=0, step_known=False, attempt=1, generation=1, path="x", training="p", stamp="1"
    )
    past = history(*observed_events.new_events(history(), seen(checkpoint=look)))
    assert not observed_events.new_events(past, seen(checkpoint=look))
    assert observed_events.new_events(past, seen(checkpoint=replace(look, stamp="2")))
    assert not observed_events.new_events(past, seen(checkpoint=replace(look, stamp="2", resaved=True)))


@pytest.mark.parametrize(
    ("facts", "settings", "source", "restarts"),
    [
        (ResumeFacts(), {}, Source.PROCESS, False),
        (ResumeFacts(), {"without_resume": "restart"}, Source.PROCESS, True),
        (ResumeFacts(), {"resume": "self"}, Source.PROCESS, True),
        (ResumeFacts(), {"resume_args": ["-r"], "foreign_glob": "x"}, Source.PROCESS, True),
        (ResumeFacts(unmatched="y"), {"resume_args": ["-r"], "foreign_glob": "x"}, Source.PROCESS, False),
        (ResumeFacts(), {"resume_args": ["-r"]}, Source.PROCESS, False),
        (ResumeFacts(framework="deepspeed"), {"resume_args": ["-r"]}, Source.PROCESS, True),
        (ResumeFacts(framework="deepspeed", expected=True), {}, Source.PROCESS, False),
        (ResumeFacts(expected=True), {}, Source.PROCESS, True),  # it has not reached train() yet
        (ResumeFacts(expected=True), {}, Source.LOG, False),  # it has a loop of its own
        (ResumeFacts(framework="trainer"), {}, Source.FRAMEWORK, True),
        (ResumeFacts(framework="trainer", obstacle="save_only_model"), {}, Source.FRAMEWORK, False),
    ],
)
@pytest.mark.parametrize("cause", [{}, {"verdict": "ended", "cause": "time-limit", "signature": ""}])
def test_only_a_program_that_can_resume_is_restarted(facts, settings, source, restarts, cause):
    step = 0 if source is Source.PROCESS else 10
    observation = running(facts=facts, source=source, phase=Phase.UNKNOWN, step=step)
    actions = act(history(failure(**cause)), observation, config(**settings))
    assert only(actions, do.SetState).state == ("recovering" if restarts else "failed")


@pytest.mark.parametrize("state", ["failed", "paused", "cancelled"])
@pytest.mark.parametrize(
    ("method", "settings", "resumes"),
    [
        ("none", {}, False),
        ("none", {"resume_args": ["-r"]}, False),
        ("none", {"resume_args": ["-r"], "foreign_glob": "x"}, True),
        ("none", {"resume": "self"}, True),
        ("none", {"without_resume": "restart"}, True),
        ("hook", {}, True),
        ("", {}, True),  # it never trained
    ],
)
@pytest.mark.parametrize("changed", [False, True])
def test_resume_does_not_start_a_program_over_unless_told_to(state, method, settings, resumes, changed):
    change = ev.SettingsChanged(
        request="1", by="li", changes=(), config_digest="", target_steps=0, target_tokens=0
    )
    past = history(
        *([ev.ResumeMethodFound(method=method, reason="")] if method else []),
        ev.StateChanged(state=state, reason=""),
        ev.AttemptEnded(attempt=1, job_state="ended-failed", reason=""),
        *([change] if changed else []),
    )
    asking = Request(id="1", kind=RequestKind.RESUME, by="li")
    over = seen(requests=(asking,), job=QueueReading(state=JobState.ENDED_FAILED), resume=ResumeFacts())
    actions = act(past, over, config(**settings))
    assert (only(actions, do.Answer).ok, "SetState" in names(actions)) == (resumes, resumes)


@pytest.mark.parametrize("stand_in", [False, True])
def test_a_program_that_may_still_be_importing_gets_no_warning(stand_in):
    def methods(idle_s):
        mute = {"source": Source.PROCESS, "phase": Phase.UNKNOWN, "step": 0, "stand_in": stand_in}
        observation = running(facts=ResumeFacts(), idle_s=idle_s, **mute)
        return [item.method for item in resuming.new_events(history(), observation, config())]

    assert (methods(600), methods(2000)) == ([], ["none"])


def test_the_warning_comes_once_training_is_seen_and_is_withdrawn_for_a_trainer():
    idle = running(
        facts=ResumeFacts(expected=True), source=Source.PROCESS, phase=Phase.UNKNOWN, step=0, idle_s=99
    )
    assert not resuming.new_events(history(), idle, config())
    training = running(facts=ResumeFacts(expected=True), source=Source.LOG, phase=Phase.UNKNOWN)
    bodies = [*resuming.new_events(history(), training, config())]
    bodies.append(only(act(history(*bodies), training, config()), do.Tell).alert)
    assert "checkpoint.resume=self" in bodies[-1].text["en"]
    assert "Tell" not in names(act(history(*bodies), training, config()))
    trainer = replace(training, resume=ResumeFacts(framework="trainer"))
    bodies += resuming.new_events(history(*bodies), trainer, config())
    assert only(act(history(*bodies), trainer, config()), do.Tell).alert.ends == bodies[1].key


@pytest.mark.parametrize(
    ("number", "step", "source", "stopped"),
    [
        (80, 3, Source.PROGRAM, True),
        (80, 81, Source.PROGRAM, False),
        (80, 3, Source.LOG, False),
        (80_000, 3, Source.PROGRAM, False),  # the name counts tokens
    ],
)
def test_reported_steps_show_a_fall_before_the_next_save(number, step, source, stopped):
    facts = ResumeFacts(given=CheckpointNote(path="/out/x", step=number, kept="/kept/x"))
    observation = running(2, facts=facts, resume_step=step - 2, step=step, source=source)
    actions = act(history(failure(step=85), went(2)), observation, config(resume="self"))
    reasons = [code_of(item.reason) for item in actions if isinstance(item, do.SetState)]
    assert ("resume.behind" in reasons) == stopped


def test_a_checkpoint_without_protection_is_reported():
    facts = ResumeFacts(unprotected=CheckpointNote(path="/out/x", reason="No space left on device"))
    alert = only(act(history(), running(facts=facts, resume_step=0), config(resume="self")), do.Tell).alert
    assert "No space left on device" in alert.text["en"]


@pytest.mark.parametrize("source", [Source.PROCESS, Source.ACTIVITY])
def test_the_hooks_record_of_a_resume_is_no_recovery_before_a_step(source):
    past = history(went(1), ev.GenerationResumed(attempt=1, generation=1, step=0), failure(), went(2))
    past = fold(events(ev.GenerationResumed(attempt=1, generation=2, step=30)), past)
    past = replace(past, state=RunState.RECOVERING)
    facts = ResumeFacts(framework="loop")
    loading = running(2, facts=facts, resume_step=30, source=source, step=0, phase=Phase.UNKNOWN)
    assert observed_events.recovered(past, loading, NOW) is None
    stepped = running(2, facts=facts, resume_step=30, source=Source.FRAMEWORK, step=31)
    assert observed_events.recovered(past, stepped, NOW).step == 31
    assert is_training(loading, replace(past, state=RunState.RUNNING)), (
        "a script may go on after its training"
    )


def test_a_checkpoint_before_the_first_reported_step_does_not_hide_the_loading_time():
    past = fold(events(failure(), went(2), at=NOW - 50), history())
    resumed = ev.GenerationResumed(attempt=1, generation=2, step=30)
    past = replace(fold(events(resumed, saved(40, 2), at=NOW - 10), past), state=RunState.RECOVERING)
    unreported = {"source": Source.PROCESS, "step": 0, "phase": Phase.UNKNOWN}
    observation = running(2, facts=ResumeFacts(framework="loop"), resume_step=30, **unreported)
    assert observed_events.recovered(past, observation, NOW).restart_s == pytest.approx(40, abs=1)
    assert code_of(judge(observation, past, config(), NOW).reason) == "signals.starting"


def test_a_record_that_comes_after_the_first_steps_adds_the_source_of_the_resume():
    past = history(went(1), ev.GenerationResumed(attempt=1, generation=1, step=32, exact=False))
    observation = replace(running(facts=ResumeFacts(), resume_step=30), resume_tier="memory")
    assert with_recorded_resume(replace(observation, resume_tier=""), past, config()).resume_step == 32
    observation = with_recorded_resume(observation, past, config())
    (event,) = observed_events.new_events(past, observation)
    assert (event.step, event.tier, event.exact) == (30, "memory", True)
    assert not observed_events.new_events(fold(events(event), past), observation)
