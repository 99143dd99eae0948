"""What an exit with 0 means, and when a hooked program's standstill is a hang."""

from dataclasses import replace

import pytest

from contract.protocol._training import Training
from contract.protocol.heartbeat import decode, encode
from contract.states import Cause, ControlPhase, JobState, Phase, Source, VerdictKind
from slurm.agent._custom.progress.log_lines import LogProgress
from slurm.agent._custom.ranks._training import LoggedTraining
from supervisor.core.detect._completion import CAVEAT
from supervisor.core.model.observation import CheckpointLook
from tests.supervisor.core.detect.test_custom_scripts import UNCOUNTED, config, launcher, rank, verdict
from tests.supervisor.core.make import control, exit_of, seen

SHORT = Training(step=10, total=30, certain=True, exact=True, ranks=1)
SAVED = CheckpointLook(step=10, attempt=1, generation=1, path="c")
STEPPING = Training(live=True, ranks=2, stepping=True)


def ended(first, second=None, *, signal="", **changes):
    nodes = (
        launcher(0, done_code=0, training=first, signal=signal),
        launcher(1, training=second or Training()),
    )
    changes = {"exits": (exit_of(0, 0, stand_in=True),), "exits_seen_s": 60.0, **changes}
    return verdict(*nodes, settings=config("once"), past=replace(UNCOUNTED, target_steps=0), **changes)


def bar(step):
    return f"train: 33%|#| {step}/30 [00:01<00:02, 9.00it/s]"


def test_a_short_training_is_continued_only_from_a_checkpoint_of_this_start():
    older = replace(SAVED, attempt=0)
    kinds = [ended(SHORT, checkpoint=checkpoint).kind for checkpoint in (SAVED, older, None)]
    assert kinds == [VerdictKind.SAVED, VerdictKind.ENDED, VerdictKind.ENDED]


def test_late_heartbeats_and_checkpoint_records_are_waited_for():
    stale = ended(Training(), replace(SHORT, live=True), exits_seen_s=1.0)
    unsaved = ended(SHORT, exits_seen_s=1.0)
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
    partly = ended(Training(step=30, total=30, finished=True, ranks=1, world_size=4))
    assert (partly.kind, "only 1 of its 4 ranks" in partly.reason) == (VerdictKind.COMPLETED, True)
    assert ended(Training(remote=True)).cause is Cause.EARLY_EXIT


def standing(idle_s, inactive_s=None, *, training=STEPPING, past=UNCOUNTED, usual=0.1, **monitor):
    facts = {"idle_s": idle_s, "quiet_s": idle_s, "inactive_s": idle_s if inactive_s is None else inactive_s}
    node = launcher(0, *(rank(number, Source.ACTIVITY, **facts) for number in (0, 1)), training=training)
    return verdict(node, launcher(1), settings=config(**monitor), past=past, usual={"unknown": usual})


@pytest.mark.parametrize(
    ("found", "kind"),
    [
        (lambda: standing(7), "healthy"),
        (lambda: standing(127), "stalled"),
        (lambda: standing(129), "hung"),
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
    ("lines", "finished", "certain"),
    [
        (["iteration 10/ 30 |", "iteration 20/ 30 |"], False, True),
        (["iteration 10/ 25 |", "iteration 20/ 25 |"], True, True),
        (["early_stopping_patience: 3", "iteration 10/ 30 |", "early_stopping=False"], False, True),
        (["iteration 10/ 30 |", "Early stopping triggered"], True, True),
        (["total steps 30 (warmup 2)", "[titan] - step: 10  loss:  2.0"], False, True),
        (["Total training steps: 10", "step:10 - train/loss:2.0"], True, True),
        (["Early stopping is on", "iteration 10/ 30 |"], False, True),
        (["time limit: 4 h", "train: 33%|#| 10/30 [00:01<00:02, 9.00it/s]"], False, False),
        (["train: 33%|#| 10/30 [00:01<00:02, 9.00it/s]", "Got SIGTERM, saving"], False, True),
        ([bar(9), "Training stopped early: CUDA error: an illegal memory access"], False, False),
        ([bar(9), "No improvement for 3 evaluations, stopping (time limit 3600s)"], True, False),
        ([bar(9), "Done after 6 s (time limit: 3600 s)"], False, False),
        ([bar(9), "Time limit 3600 s reached"], False, True),
        ([bar(9), "Time limit reached", bar(10)], False, True),
        ([bar(9), bar(10) + "Time limit reached", bar(10)], False, True),
        ([bar(8), "The time limit is near", bar(9), bar(10)], False, False),
    ],
)
def test_the_output_tells_whether_a_training_has_ended(lines, finished, certain):
    progress, training = LogProgress(), LoggedTraining()
    for line in lines:
        training.take(line, progress.read(line))
    assert (training.state.finished, training.state.certain) == (finished, certain)


def test_the_training_of_32_ranks_fits_a_heartbeat():
    large = {"step": 1_000_000, "phase": Phase.OPTIMIZER, "loss": 1 / 3, "tokens": 10**13, "idle_s": 1234.567}
    workers = [
        rank(10_000 + number, pid=4_000_000, os_state="S", inactive_s=1.5, **large) for number in range(32)
    ]
    training = replace(SHORT, live=True, stepping=True, world_size=20_000, waiting=28, in_collective=True)
    training = replace(training, awaited=(10_000,) * 4, exited=(10_000,) * 4, others_idle_s=1234.5)
    assert decode(encode(launcher(0, *workers, training=training).beat)).training == training
