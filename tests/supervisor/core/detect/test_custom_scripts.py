"""Verdicts on unchanged programs: launchers, inferred progress, stopped processes and silence."""

import json
from dataclasses import replace

import pytest

from ciuic.config import RunConfig
from ciuic.formats.decoding import from_json
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.replay import fold
from ciuic.states import AgentPhase, Cause, ControlPhase, Phase, RunState, Source, VerdictKind
from ciuic.supervisor.core.detect.exits import DEAF
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.context import is_training
from ciuic.supervisor.core.model.metrics_window import Curve, row_from
from ciuic.supervisor.core.model.observation import CheckpointReading, Observation, ResumeFacts
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy import notices
from ciuic.supervisor.core.policy.observed_events import recovered
from tests.supervisor.core.make import BEGUN, NOW, bare, control, events, exit_of, history, node, seen, worker

UNCOUNTED = fold(events(*(body for body in BEGUN if not isinstance(body, ev.GenerationResumed))))
UNKNOWN = {"step": 0, "phase": Phase.UNKNOWN}


def config(launch: str = "node", **monitor) -> RunConfig:
    job = {"command": ["bash", "run.sh"], "nodes": 2, "launch": launch}
    return RunConfig.model_validate({"run": {"name": "r", "steps": 100}, "job": job, "monitor": monitor})


def rank(number: int, source: Source = Source.FRAMEWORK, **changes):
    unknown = UNKNOWN if source in {Source.ACTIVITY, Source.PROCESS} else {}
    return worker(number, source=source, **(unknown | changes))


def command(number: int = 0, source: Source = Source.PROCESS, **changes):
    return worker(number, source=source, stand_in=True, **(UNKNOWN | changes))


def launcher(number: int, *workers, **beat):
    return node(number, *workers, launched=True, **beat) if workers else bare(number, launched=True, **beat)


def verdict(*nodes, settings: RunConfig | None = None, past=None, **changes):
    """The verdict, which its stored observation must give again."""
    observation = seen(*nodes, **({"watched_s": 1e5, "running_s": 1e5} | changes))
    settings, past = settings or config(), past or history()
    found = judge(observation, past, settings, NOW)
    stored = from_json(Observation, json.loads(json.dumps(judgement(observation, found).observation)))
    again = judge(stored, past, settings, NOW)
    assert (again.kind, again.reason) == (found.kind, found.reason)
    return found


@pytest.mark.parametrize("launch", ["rank", "node", "once"])
def test_ranks_train_whatever_their_number_and_nodes(launch: str) -> None:
    found = verdict(launcher(0, *map(rank, range(3)), world_size=3), launcher(1), settings=config(launch))
    assert (found.kind, found.step) == (VerdictKind.HEALTHY, 10)
    assert "all 3 workers are training" in found.reason


def test_the_first_step_is_counted_against_the_reported_world_size() -> None:
    found = verdict(launcher(0, rank(0, step=0), rank(1), world_size=4), launcher(1, command(1)))
    assert found.kind is VerdictKind.STARTING
    assert found.reason == "1 of 4 workers have finished their first step"


def test_the_command_is_not_the_rank_that_is_behind() -> None:
    for source in (Source.PROGRAM, Source.FRAMEWORK):
        found = verdict(launcher(0, command(idle_s=9e4)), launcher(1, rank(0, source), rank(1, source)))
        assert (found.kind, found.step) == (VerdictKind.HEALTHY, 10)


def test_a_rank_without_a_step_does_not_hide_the_logged_one() -> None:
    logged = rank(0, Source.LOG, phase=Phase.UNKNOWN)
    assert verdict(launcher(0, logged, rank(1, Source.ACTIVITY)), launcher(1)).step == 10


def test_only_the_agents_say_that_a_script_has_finished() -> None:
    record = exit_of(0, 0, stand_in=True, source=Source.FRAMEWORK)
    first = launcher(0, done_code=0, phase=AgentPhase.LEAVING)
    assert verdict(first, launcher(1, rank(2)), exits=(record,)).kind is VerdictKind.HEALTHY
    done = verdict(first, launcher(1, done_code=0), exits=(record,))
    assert (done.kind, done.step) == (VerdictKind.COMPLETED, 10)
    assert verdict(first, launcher(1), exits=(record,), settings=config("once")).kind is VerdictKind.COMPLETED


@pytest.mark.parametrize(("saved_step", "said"), [(10, "saved and exited"), (5, "no checkpoint of its last")])
def test_a_pause_claims_a_save_only_with_its_checkpoint(saved_step: int, said: str) -> None:
    found = verdict(
        *(launcher(number, done_code=75) for number in (0, 1)),
        exits=(exit_of(0, 75, stand_in=True),),
        control=control(phase=ControlPhase.SAVE),
        checkpoint=CheckpointReading(step=saved_step, attempt=1, generation=1, path="c"),
    )
    assert (found.kind, found.cause) == (VerdictKind.SAVED, Cause.NONE)
    assert said in found.reason


@pytest.mark.parametrize(("saved_step", "saved"), [(10, True), (5, False), (None, False)])
def test_a_checkpoint_of_the_last_step_outranks_a_node_that_saw_no_save(saved_step, saved: bool) -> None:
    known = {"step": saved_step or 0, "step_known": saved_step is not None}
    found = verdict(
        *(launcher(number, done_code=75) for number in (0, 1)),
        exits=(exit_of(0, 75, stand_in=True), exit_of(1, DEAF, node="n1", stand_in=True)),
        control=control(phase=ControlPhase.SAVE),
        checkpoint=CheckpointReading(attempt=1, generation=1, path="c", **known),
    )
    assert found.kind is VerdictKind.SAVED
    assert ("saved and exited" in found.reason, "unsaved" not in found.limits) == (saved, saved)


def test_a_failed_rank_outranks_the_launcher_of_the_same_number() -> None:
    killed = exit_of(1, -9, node="n0", source=Source.ACTIVITY, **UNKNOWN)
    echo = exit_of(1, 1, node="n1", stand_in=True, ended_s=1.0, **UNKNOWN)
    found = verdict(launcher(0), launcher(1), exits=(killed, echo))
    assert (found.kind, found.suspects, found.nodes) == (VerdictKind.CRASHED, (1,), ("n0",))
    assert found.reason == "rank 1 on node n0 was killed by SIGKILL"


def test_a_failed_command_is_not_called_a_rank() -> None:
    record = exit_of(0, 3, stand_in=True, source=Source.LOG, phase=Phase.UNKNOWN)
    found = verdict(launcher(0, done_code=3), launcher(1), exits=(record,))
    assert (found.kind, found.suspects) == (VerdictKind.CRASHED, ())
    assert found.reason == "the command on node n0 failed with exit code 3 (after step 10)"


@pytest.mark.parametrize("source", list(Source))
@pytest.mark.parametrize("phase", [Phase.UNKNOWN, Phase.START, Phase.FORWARD, Phase.SAVE, Phase.EXIT])
def test_a_stopped_rank_is_a_hang(source: Source, phase: Phase) -> None:
    def nodes(seconds: float):
        idle = {"phase": phase, "idle_s": 600.0 if source is Source.PROCESS else seconds}
        frozen = rank(3, source, os_state="T", stopped_s=seconds, **idle)
        return launcher(0, command()), launcher(1, rank(2, source, **idle), frozen)

    assert verdict(*nodes(2.0)).kind is VerdictKind.STOPPED
    assert not is_training(seen(*nodes(2.0)), history())
    found = verdict(*nodes(9.0))
    assert (found.kind, found.suspects, found.nodes) == (VerdictKind.HUNG, (3,), ("n1",))
    assert "unknown" not in found.reason


def test_a_stopped_child_is_a_hang_only_without_progress() -> None:
    frozen = command(os_state="T", stopped_s=9.0, stopped_process="python (pid 12)", idle_s=50.0)
    found = verdict(launcher(0, frozen), launcher(1))
    assert (found.kind, found.suspects) == (VerdictKind.HUNG, ())
    assert found.reason.startswith("process python (pid 12) of the command on node n0: stopped by a signal")
    assert verdict(launcher(0, frozen), launcher(1, rank(0))).kind is VerdictKind.HEALTHY
    logging = replace(frozen, source=Source.LOG, step=10, idle_s=0.5)
    assert verdict(launcher(0, logging), launcher(1)).kind is VerdictKind.HEALTHY
    just_now = replace(logging, idle_s=3.0, stopped_s=2.5)
    assert verdict(launcher(0, just_now), launcher(1)).kind is VerdictKind.STOPPED


@pytest.mark.parametrize(
    ("source", "state", "monitor", "limit"),
    [
        (Source.FRAMEWORK, {}, {}, 300),
        (Source.FRAMEWORK, {"step": 0}, {}, 600),
        (Source.FRAMEWORK, {"phase": Phase.EVALUATE}, {}, 1800),
        (Source.FRAMEWORK, {"quiet_s": 1.0}, {}, 2400),
        (Source.FRAMEWORK, {"quiet_s": 1.0}, {"step_s": 20.0}, 20),
        (Source.FRAMEWORK, {"phase": Phase.EXIT}, {"step_s": 20.0}, 1800),
        (Source.FRAMEWORK, {"phase": Phase.EXIT, "quiet_s": 1.0}, {}, 14_400),
        (Source.LOG, {"phase": Phase.UNKNOWN}, {}, 1800),
        (Source.ACTIVITY, {}, {}, 1800),
        (Source.ACTIVITY, {"busy": 1.0}, {}, 3600),
        (Source.ACTIVITY, {}, {"step_s": 20.0}, 20),
        (Source.ACTIVITY, {}, {"step_s": 20.0, "save_s": 90.0}, 90),
        (Source.ACTIVITY, {}, {"save_s": 90.0}, 1800),
        (Source.ACTIVITY, {}, {"evaluate_s": 7200.0}, 7200),
    ],
)
def test_inferred_progress_has_patient_limits(source: Source, state: dict, monitor: dict, limit: int) -> None:
    def kind(idle_s: float) -> VerdictKind:
        ranks = (rank(number, source, idle_s=idle_s, **state) for number in (0, 1))
        return verdict(launcher(0, *ranks), launcher(1), settings=config(**monitor)).kind

    assert kind(limit - 1) is not VerdictKind.HUNG
    assert kind(limit + 1) is VerdictKind.HUNG


def test_ranks_may_wait_for_one_that_saves_or_prints() -> None:
    waiting = rank(1, phase=Phase.DATA, idle_s=1000.0)
    saving = rank(0, phase=Phase.SAVE, idle_s=1000.0)
    assert verdict(launcher(0, saving, waiting), launcher(1)).kind is VerdictKind.HEALTHY
    printing = launcher(0, rank(0, Source.ACTIVITY, idle_s=5000.0), output_idle_s=3.0)
    assert verdict(printing, launcher(1)).kind is VerdictKind.HEALTHY


def test_the_next_command_of_a_script_is_no_hang() -> None:
    found = verdict(launcher(0, command(idle_s=9e4), output_idle_s=5.0), launcher(1))
    assert found.kind is VerdictKind.HEALTHY
    assert "no training is in progress" in found.reason


def test_a_restart_that_loads_for_minutes_has_not_recovered() -> None:
    def trains(only, past, **changes) -> bool:
        return is_training(
            seen(launcher(0, only, generation=2), generation=2, resume_step=None, **changes), past
        )

    assert trains(command(idle_s=200.0), UNCOUNTED)
    assert not trains(command(idle_s=200.0), history()), "it counted steps before"
    assert not trains(command(idle_s=200.0), UNCOUNTED, resume=ResumeFacts(expected=True))
    assert not trains(rank(0, Source.PROCESS, idle_s=200.0), UNCOUNTED)
    assert trains(rank(0, Source.PROCESS, idle_s=2000.0), UNCOUNTED)


@pytest.mark.parametrize("framework", ["", "transformers"])
@pytest.mark.parametrize("resume_step", [None, 301])
def test_a_resume_step_that_arrives_before_its_source_is_no_recovery(framework, resume_step) -> None:
    """The step is on the rank's page and the source in its record, and a heartbeat can fall between the two."""
    resumed = [ev.GenerationResumed(attempt=1, generation=2, step=301)] if resume_step else []
    past = history(
        ev.Judged(
            attempt=1,
            generation=1,
            verdict=VerdictKind.CRASHED,
            cause=Cause.SIGNAL,
            reason="",
            signature="",
            step=302,
        ),
        ev.StateChanged(state=RunState.RECOVERING, reason=""),
        ev.GenerationIntended(attempt=1, generation=2, members=("n0", "n1"), reason=""),
        *resumed,
    )

    def outcome(source, **state):
        ranks = launcher(0, rank(0, source, **state), rank(1, source, **state), generation=2)
        facts = {"resume_step": resume_step, "resume": ResumeFacts(framework=framework)}
        observation = seen(ranks, launcher(1, generation=2), generation=2, **facts)
        return judge(observation, past, config(), NOW).kind, recovered(past, observation, NOW) is not None

    for phase in set(Phase) - {Phase.EXIT}:  # a `keep` loop goes on to UNKNOWN at once
        assert outcome(Source.PROCESS, step=301, phase=phase) == (VerdictKind.STARTING, False), phase
        assert outcome(Source.FRAMEWORK, step=301, phase=phase) == (VerdictKind.STARTING, False), phase
    # The script has gone on after a training that ended between two heartbeats, with or without a last mark.
    assert outcome(Source.PROCESS, step=400, phase=Phase.EXIT) == (VerdictKind.HEALTHY, True)
    assert outcome(Source.PROCESS, step=400, phase=Phase.DATA, idle_s=61.0) == (VerdictKind.HEALTHY, True)


def test_long_silence_warns_until_there_is_output_or_a_checkpoint() -> None:
    def nodes(output_idle_s: float):
        return launcher(0, command(idle_s=9e4), output_idle_s=output_idle_s), launcher(1)

    assert verdict(*nodes(1799.0), past=UNCOUNTED).kind is VerdictKind.HEALTHY
    found = verdict(*nodes(1801.0), past=UNCOUNTED)
    assert (found.kind, found.told, found.failed) == (VerdictKind.SILENT, True, False)
    saved = ev.CheckpointSeen(step=5, attempt=1, generation=1)
    assert verdict(*nodes(1801.0), past=history(saved)).kind is VerdictKind.HEALTHY
    warned = history(judgement(seen(*nodes(1801.0)), found))
    assert not notices.over(warned, seen(*nodes(1900.0)), config())
    assert [item.cause for item in notices.over(warned, seen(*nodes(2.0)), config())] == [Cause.SILENCE]


def test_a_lost_node_names_no_stand_in() -> None:
    lost = replace(launcher(1, command(1)), alive=False)
    found = verdict(launcher(0, rank(0), rank(1)), lost)
    assert (found.kind, found.suspects, found.nodes) == (VerdictKind.NODE_LOST, (), ("n1",))


def sampled(rows) -> Curve:
    """A curve of (steps since the last sample, seconds a step, loss or None)."""
    curve, step = Curve(), 0
    for steps, seconds, loss in rows:
        step += steps
        row = {"step": step, "steps": steps, "step_s": seconds} | ({} if loss is None else {"loss": loss})
        curve.add(row_from(row, (1, 1)))
    return curve


def by_curve(curve: Curve) -> VerdictKind:
    look = curve.poll(slow_s=180.0, sigma=10.0, least_scale=1.0)
    nodes = launcher(0, rank(0)), launcher(1)
    return verdict(*nodes, curve=look, settings=config(on_loss_spike="stop")).kind


@pytest.mark.parametrize(("step", "kind"), [(10, VerdictKind.HEALTHY), (9, VerdictKind.DIVERGING)])
def test_a_sampled_nan_waits_for_a_heartbeat_after_its_step(step, kind):
    assert by_curve(sampled([(step - 1, 1.0, 2.0), (1, 1.0, float("nan"))])) is kind


def test_a_sampled_curve_alerts_of_real_changes_only() -> None:
    usual = [(1, 1.0, 2.0), (1, 1.0, None), (1, 2.0, None), (1, 1.0, None), (1, 2.0, None)] * 100
    assert (
        by_curve(sampled([*usual, *[(1, 2.0, None), (1, 1.0, None), (1, 2.0, None)] * 60]))
        is VerdictKind.HEALTHY
    )
    assert by_curve(sampled([*usual, (1, 900.0, None), *usual[:9]])) is VerdictKind.HEALTHY, "an evaluation"
    assert by_curve(sampled([*usual, *[(1, 4.0, None)] * 80])) is VerdictKind.SLOW
    assert by_curve(sampled([*usual, (-490, 4.0, None), *[(1, 4.0, 9.0)] * 80])) is VerdictKind.HEALTHY, (
        "the next training"
    )
    assert by_curve(sampled([*usual, *[(1, 1.0, 9.0), (1, 1.0, None)] * 6])) is VerdictKind.DIVERGING
    policy = [*[(1, 1.0, 0.0)] * 60, *[(1, 1.0, 0.002)] * 6]
    assert by_curve(sampled(policy)) is VerdictKind.HEALTHY, "a policy loss leaves 0"


@pytest.mark.parametrize(
    ("after", "jumps"), [([0.1, *[9.0] * 6], True), ([0.5] * 7, False), ([0.4, 0.4, *[1.0] * 5], False)]
)
def test_a_loss_that_jumps_at_a_restart_is_reported_in_a_young_run(after, jumps) -> None:
    curve = Curve()
    for at, first, losses in (((1, 0), 1, [0.4 + 11 * 0.5**step for step in range(30)]), ((1, 1), 28, after)):
        for step, loss in enumerate(losses, first):
            curve.add(row_from({"step": step, "steps": 1, "loss": loss}, at))
    look = curve.poll(slow_s=180.0, sigma=10.0, least_scale=1.0)
    found = verdict(launcher(0, rank(0)), launcher(1), curve=look, settings=config())
    assert ("since_restart" in found.limits, found.failed) == (jumps, False)
