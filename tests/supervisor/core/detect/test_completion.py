"""What an exit with 0 means, and when a hooked program's standstill is a hang."""

from dataclasses import replace

import pytest

from ciuic.agent.command.progress.log_lines import LogProgress
from ciuic.agent.command.ranks.training import LoggedTraining
from ciuic.formats.protocol.heartbeat import decode, encode
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import Cause, ControlPhase, JobState, Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.completion import CAVEAT
from ciuic.supervisor.core.model.observation import CheckpointReading
from tests.supervisor.core.detect.test_custom_scripts import UNCOUNTED, config, launcher, rank, verdict
from tests.supervisor.core.make import control, exit_of, seen

SHORT = TrainingStatus(step=10, total=30, exact=True, ranks=1)
SAVED = CheckpointReading(step=10, attempt=1, generation=1, path="c")
TIMED = "[exiting program after 230.1 minutes] datetime: 2025-03-02 10:12:11"
STEPPING = TrainingStatus(live=True, ranks=2, stepping=True)


def ended(first, second=None, *, signal="", **changes):
    nodes = (
        launcher(0, done_code=0, training=first, signal=signal),
        launcher(1, training=second or TrainingStatus()),
    )
    changes = {"exits": (exit_of(0, 0, stand_in=True),), "exits_seen_s": 60.0, **changes}
    return verdict(*nodes, settings=config("once"), past=replace(UNCOUNTED, target_steps=0), **changes)


def bar(step):
    return f"train: 33%|#| {step}/30 [00:01<00:02, 9.00it/s]"


@pytest.mark.parametrize("training", [SHORT, replace(SHORT, exact=False), replace(SHORT, finished=True)])
@pytest.mark.parametrize("checkpoint", [SAVED, None])
def test_an_early_exit_with_0_completes_and_names_its_step(training, checkpoint):
    found = ended(training, checkpoint=checkpoint)
    assert (found.kind, "at step 10 of 30" in found.reason) == (VerdictKind.COMPLETED, True)
    assert found.limits[CAVEAT] is not training.finished


def test_a_time_budget_is_continued_only_from_a_checkpoint_of_this_start():
    older, first = (
        replace(SAVED, attempt=0),
        TrainingStatus(out_of_time=True),
    )  # the last rank prints the steps
    kinds = [ended(first, SHORT, checkpoint=checkpoint).kind for checkpoint in (SAVED, older, None)]
    assert kinds == [VerdictKind.SAVED, VerdictKind.COMPLETED, VerdictKind.COMPLETED]
    assert ended(first, replace(SHORT, step=30), checkpoint=SAVED).kind is VerdictKind.COMPLETED


def test_late_heartbeats_and_checkpoint_records_are_waited_for():
    stale = ended(TrainingStatus(), replace(SHORT, live=True), exits_seen_s=1.0)
    unsaved = ended(replace(SHORT, out_of_time=True), exits_seen_s=1.0)
    assert not any(item.failed or item.kind is VerdictKind.COMPLETED for item in (stale, unsaved))


def test_one_node_that_has_seen_the_end_is_enough():
    found = ended(replace(SHORT, step=29), replace(SHORT, step=30, finished=True))
    assert (found.kind, CAVEAT in found.limits) == (VerdictKind.COMPLETED, False)


@pytest.mark.parametrize("finished", [False, True])
def test_an_exit_after_a_signal_or_a_pause_is_no_early_stopping(finished):
    training = replace(SHORT, finished=finished)
    over = replace(seen().job, state=JobState.ENDED_LIMIT)
    assert ended(training, signal="USR1", job=over).cause is Cause.TIME_LIMIT
    paused = ended(training, control=control(phase=ControlPhase.SAVE))
    assert (paused.kind, paused.failed) == (VerdictKind.SAVED, False)


def test_ranks_that_were_never_seen_are_no_plain_success():
    partly = ended(TrainingStatus(step=30, total=30, finished=True, ranks=1, world_size=4))
    assert (partly.kind, "only 1 of its 4 ranks" in partly.reason) == (VerdictKind.COMPLETED, True)
    for found in (ended(TrainingStatus(remote=True)), ended(replace(SHORT, abandoned=2))):
        assert (found.kind, found.limits[CAVEAT]) == (VerdictKind.COMPLETED, True)


def standing(idle_s, inactive_s=None, *, training=STEPPING, past=UNCOUNTED, usual=0.1, **monitor):
    facts = {"idle_s": idle_s, "quiet_s": idle_s, "inactive_s": idle_s if inactive_s is None else inactive_s}
    node = launcher(0, *(rank(number, Source.ACTIVITY, **facts) for number in (0, 1)), training=training)
    return verdict(node, launcher(1), settings=config(**monitor), past=past, usual={"unknown": usual})


@pytest.mark.parametrize(
    ("found", "kind"),
    [
        (lambda: standing(7), "healthy"),
        (lambda: standing(1900), "stalled"),
        (lambda: standing(15_000), "hung"),
        (lambda: standing(127, hang_grace_s=120), "stalled"),
        (lambda: standing(129, hang_grace_s=120), "hung"),
        (lambda: standing(1900, 1), "stalled"),
        (lambda: standing(1900, training=replace(STEPPING, others_idle_s=2.0)), "stalled"),
        (lambda: standing(1900, usual=1800), "healthy"),
        (lambda: standing(15_000, 1), "hung"),
        (lambda: standing(600, step_s=900), "stalled"),
        (lambda: standing(600, past=replace(UNCOUNTED, resume_method="none")), "stalled"),
        (
            lambda: standing(9, training=replace(STEPPING, waiting=2, in_collective=True), usual=1800),
            "stalled",
        ),
        (lambda: standing(600, training=replace(STEPPING, stepping=False)), "stalled"),
    ],
)
def test_a_hooked_loop_is_restarted_when_idle_and_left_alone_while_it_works(found, kind):
    assert found().kind == kind


@pytest.mark.parametrize(
    ("lines", "finished", "out_of_time"),
    [
        (["iteration 10/ 30 |", "iteration 20/ 30 |"], False, False),
        (["iteration 10/ 25 |", "iteration 20/ 25 |"], True, False),
        (["Total training steps: 10", "step:10 - train/loss:2.0"], True, False),
        (["iteration 10/ 30 |", "Early stopping triggered"], False, False),
        ([bar(9), "Got SIGTERM, saving", "Time limit 3600 s reached"], False, False),
        (["iteration 10/ 30 |", "[exiting program at iteration 10] datetime: 2025-03-02"], False, False),
        (["iteration 10/ 25 |", "iteration 20/ 25 |", TIMED], False, True),
        (["iteration 10/ 30 |", TIMED, "iteration 11/ 30 |"], False, False),
    ],
)
def test_the_output_tells_whether_a_training_has_ended(lines, finished, out_of_time):
    progress, training = LogProgress(), LoggedTraining()
    for line in lines:
        training.take(line, progress.read(line))
    assert (training.state.finished, training.state.out_of_time) == (finished, out_of_time)


def test_the_training_of_32_ranks_fits_a_heartbeat():
    large = {"step": 1_000_000, "phase": Phase.OPTIMIZER, "loss": 1 / 3, "tokens": 10**13, "idle_s": 1234.567}
    workers = [
        rank(10_000 + number, pid=4_000_000, os_state="S", inactive_s=1.5, **large) for number in range(32)
    ]
    training = replace(SHORT, live=True, stepping=True, world_size=20_000, waiting=28, in_collective=True)
    training = replace(training, awaited=(10_000,) * 4, exited=(10_000,) * 4, others_idle_s=1234.5)
    assert decode(encode(launcher(0, *workers, training=training).beat)).training == training
