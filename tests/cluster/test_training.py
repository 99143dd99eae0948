"""The real trainer on a real Slurm, with the recipe that people try, and a run that meets Slurm's real time limit."""

from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause, VerdictKind
from tests.cluster import faults
from tests.cluster.conftest import Field, bodies, history, losses
from tests.cluster.test_interruptions import saves_when_preempted
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.small import SMALL
from tests.harness.run import Run
from tests.matrix import cases
from tests.standin import expected_losses

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]

HERE = Path(__file__).resolve().parents[2]
RECIPE = HERE / "configs" / "tiny-slurm.toml"
STEPS = 24
SETTINGS = (
    *SMALL,
    f"run.steps={STEPS}",
    "job.executor=slurm",
    "checkpoint.interval_steps=6",
    "checkpoint.memory_interval_steps=1",
    "data.evaluate_interval_steps=0",
    "monitor.node_silent_s=6.0",
)


def train(field: Field, corpus: Path, *settings: str) -> Run:
    run = field.harness.train(RECIPE, *SETTINGS, f"data.path={corpus}", *settings)
    field.runs.append(run.directory)
    field.supervise()
    return run


@pytest.mark.parametrize("time_limit", cases([False, True], default=[False]))
def test_recovered_equals_uninterrupted_on_slurm(field: Field, corpus, warm, tmp_path, time_limit) -> None:
    fault = field.harness.gate(9, rank=1, generation=1)  # three steps after a checkpoint
    later = field.harness.gate(14)
    training = train(field, corpus)
    run = training.directory
    training.wait_at(fault)
    training.wait_for_snapshot(9)
    field.until_event(run, ev.CheckpointSeen)
    field.until_agents(run, 3)  # a spare that is still at its imports takes nobody's place
    verdict, back = faults.node_lost(field, run)
    assert back.attempt == verdict.attempt, "the spare stood ready in the same job"
    assert back.repeated_steps <= 2
    assert not bodies(run, ev.GenerationResumed)[-1].fallback
    # The dead node stays away: srun waits for its task when all others have left, and must not be waited for.
    training.wait_at(later, ranks=2)
    if time_limit:
        faults.time_limit(field, run, later)
    later.open()
    assert field.until_end(run, 300) == "completed"
    assert losses(run) == undisturbed_losses(run, warm, tmp_path)
    assert list(losses(run)) == list(range(1, STEPS + 1))


@pytest.mark.parametrize("limits", cases([1, 2], default=[1]))
def test_jobs_are_chained_at_the_time_limit(field: Field, limits: int) -> None:
    """Slurm's own signal: saved by every rank, chained, and no failure counted (one would have been too many)."""
    field.hold(5, 15, 25)
    run = field.submit(
        field.config(
            job={"nodes": 1, "ranks_per_node": 2, "time_limit_min": 1, "signal_before_limit_s": 10},
            supervisor={"max_failures": 1},
        )
    )
    field.supervise()
    field.until_event(run, ev.AttemptIntended, 200, attempt=limits + 1)
    field.release()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(60)
    found = bodies(run, ev.Judged)
    assert {(item.verdict, item.cause) for item in found} == {(VerdictKind.SAVED, Cause.TIME_LIMIT)}
    assert not any(item.repeated_steps for item in history(run).faults), "a save was not complete"
    assert all("time limit" in line for line in field.explain(run).splitlines() if "judged" in line)


@pytest.mark.slow
def test_the_trainer_saves_in_a_grace_time(field: Field, corpus) -> None:
    run = train(field, corpus, "job.partition=grace", "job.spare_nodes=0", "run.steps=100000").directory
    field.until_step(run, 3, 400)
    assert saves_when_preempted(field, run, 400).repeated_steps == 0
