"""The benchmarks of in-memory checkpoints, at a small size. CIUIC_TEST_KILLS sets the kills for each ZeRO stage."""

import json
import os
import random

import pytest
import torch

from benchmarks import lost_time, random_kills, runs, snapshots
from ciuic.formats.layout import RunDir

KILLS = int(os.environ.get("CIUIC_TEST_KILLS", "6"))


@pytest.fixture
def data(corpus):
    return f"data.path={json.dumps(str(corpus))}"


def test_the_faults_cover_the_checkpoint_interval_evenly():
    assert [int(moment // 25) for moment in lost_time.moments(4, seed=3)] == [4, 5, 6, 7]
    assert lost_time.moments(4, seed=3) == lost_time.moments(4, seed=3) != lost_time.moments(4, seed=4)


@pytest.mark.parametrize(
    ("step", "change", "weight", "expected"),
    [
        (2, {}, 0.0, []),
        (2, {"loss": 1.0000001}, 0.0, ["generation (1, 2), step 2: loss is 1.0000001, not 1.0"]),
        (2, {"positions": [2, 4]}, 0.0, ["generation (1, 2), step 2: positions is [2, 4], not [0, 2]"]),
        (1, {}, 0.0, ["step 2 is missing"]),
        (2, {}, -0.0, ["final model.pt/module/0 differs"]),
    ],
)
def test_a_wrong_resume_is_noticed(step, change, weight, expected, tmp_path, monkeypatch):
    run, reference = RunDir(path=tmp_path / "killed"), RunDir(path=tmp_path / "undisturbed")
    row = {"loss": 1.0, "grad_norm": 1.0, "positions": [0, 2], "tokens": 8}
    files = {
        reference.metrics_of(1, 1): [{**row, "step": 1}, {**row, "step": 2}],
        run.metrics_of(1, 1): [{**row, "step": 1}],
        run.metrics_of(1, 2): [{**row, "step": step, **change}],
    }
    for path, rows in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def final_state(of, _step):
        state = {"module": [torch.tensor(weight if of is run else 0.0)]}
        return dict(random_kills.tensors(state, "model.pt"))

    monkeypatch.setattr(random_kills, "final_state", final_state)
    assert random_kills.differences(run, reference, 2) == expected


@pytest.mark.slow
@pytest.mark.timeout(600 + 60 * KILLS)
@pytest.mark.parametrize("stage", random_kills.SHAPES)
def test_no_random_kill_leads_to_a_wrong_resume(stage, data, tmp_path):
    found = random_kills.trial(stage, random_kills.plan(KILLS, random.Random(stage)), tmp_path, [data])
    assert found.differences == []
    assert len(found.hits) == KILLS
    assert any(hit.phases for hit in found.hits)
    assert {resume.tier for resume in found.resumes} & {"memory", "peer"}


@pytest.mark.slow
def test_the_lost_time_benchmark_counts_the_repeated_steps(data, tmp_path):
    settings = (*lost_time.SETTINGS, data, "checkpoint.memory=false", "batch.sequence_length=32")
    with runs.supervised(tmp_path / "runs", settings) as launched:
        loss = lost_time.one_fault(launched, lost_time.KILLED, 5.5)
    assert loss.repeated == runs.newest_step(launched.run.metrics_of(1, 1)) >= 5


@pytest.mark.slow
@pytest.mark.parametrize("case", snapshots.cases(None), ids=lambda case: case.name)
def test_the_snapshot_benchmark_times_a_stall_and_a_restore(case, data, tmp_path):
    small = (data, "batch.global_batch_size=2", "batch.micro_batch_size=1")
    first, second = snapshots.measure(case, tmp_path / "case", 1, small)
    assert second["restored"] == first["saved"] != second["saved"]
    assert len(first["stalls"]) == snapshots.SAVES
    assert all([*first["stalls"], second["restore_s"]])
