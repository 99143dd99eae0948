"""Runs on conversation data: exact resume, and results that do not depend on how a batch is divided."""

import pytest

from ciuic.config import dump, read_resolved
from ciuic.config.amend import amended
from ciuic.config.sections.data import SUPERVISED_BIT
from tests.conversation_shards import records_of, write_shards

pytestmark = pytest.mark.train
NO_ANSWER = [*range(1, 40), SUPERVISED_BIT | 1]  # its only label lies beyond the sequence length
KEYS = ("loss", "grad_norm", "balance_loss", "mtp_loss", "val_loss", "supervised_tokens", "lr")


@pytest.fixture
def chat_run(bench, tmp_path):
    train = [*records_of([3 + number * 5 % 23 for number in range(32)]), NO_ANSWER, NO_ANSWER]
    data = write_shards(tmp_path / "chat", train, records_of([30, 5, 21, 17, 9], seed=1))

    def make(name="run", **sections):
        usual = {
            "run": {"steps": 0, "epochs": 2.5},
            "data": {"path": str(data), "long_records": "truncate"},
            "model": {"balance_loss_weight": 0.01, "mtp_loss_weight": 0.3},
            "batch": {"micro_batch_size": 1},
            "precision": {"dtype": "fp32"},
        }
        return bench(name, **usual | sections)

    return make


def figures(rows):
    return [row.get(key, 0) for row in rows for key in KEYS]


def test_a_resume_is_exact_and_works_with_another_number_of_ranks(chat_run):
    run = chat_run()
    assert "2 of 34 conversations exceed" in run.train().text()
    config, whole = read_resolved(run.run.config), run.steps(1)
    assert len(whole) == config.run.steps == 5
    assert whole[-2]["epoch"] < 2.5 <= whole[-1]["epoch"]
    run.train(CIUIC_MAX_STEP="3")
    assert figures(run.steps(2)) == figures(whole[3:])
    changes = ["job.ranks_per_node=1", "batch.micro_batch_size=4", "data.evaluate_samples=3"]
    run.run.config.write_text(dump(amended(config, changes, source="run", saved=3)[0]))
    run.world_size = 1
    run.train(CIUIC_MAX_STEP="3")
    assert figures(run.steps(3)) == pytest.approx(figures(whole[3:]), rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [
        {"deepspeed": {"zero_stage": 0}},
        {"deepspeed": {"zero_stage": 3}},
        {"deepspeed": {"zero_stage": 3}, "memory": {"loss_chunk_tokens": 5, "recompute": "half"}},
        {"deepspeed": {"zero_stage": 2, "expert_parallel": 2}},
    ],
)
def test_sharding_does_not_change_the_result(chat_run, sections):
    alone, sharded = chat_run("alone", world_size=1), chat_run("sharded", **sections)
    alone.train()
    sharded.train()
    assert figures(sharded.steps(1)) == pytest.approx(figures(alone.steps(1)), rel=1e-3)


def test_a_step_without_labels_is_reported(bench, tmp_path):
    answered = [5] + [5 | SUPERVISED_BIT] * 32  # fills a sample of its own
    data = {"path": str(write_shards(tmp_path / "chat", [NO_ANSWER, answered])), "evaluate_interval_steps": 0}
    data["long_records"] = "truncate"
    run = bench(
        world_size=1, data=data, run={"steps": 2}, batch={"global_batch_size": 1, "micro_batch_size": 1}
    )
    log = run.train().text()
    [row] = [row for row in run.steps(1) if not row["supervised_tokens"]]
    assert f"step {row['step']} has no supervised token" in log
    assert (row["loss"], row["grad_norm"]) == (0, 0)
