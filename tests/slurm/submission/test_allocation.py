"""A run's step in an allocation."""

import os

from ciuic.formats.layout import RunDir
from ciuic.messages import code_of
from ciuic.slurm.submission import allocation, submit
from tests.trials import config_of


def test_a_step_that_slurm_has_not_listed_in_time_may_still_start(tmp_path, monkeypatch):
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    held = allocation.Allocation(
        job_id="7", nodes=("n1",), gpus_per_node=0, limit_s=None, left_s=None, tasks={}
    )
    monkeypatch.setattr(submit, "read_allocation", lambda _: held)
    monkeypatch.setattr(allocation, "step_command", lambda *_: ["cat", str(gate)])
    monkeypatch.setattr(allocation._steps, "steps_of", lambda *_: [])
    config = config_of(job={"executor": "slurm", "allocation": "7"}, supervisor={"submit_timeout_s": 2})
    answer = submit.submit_attempt(RunDir(path=tmp_path / "run"), config, 1)
    gate.write_text("")
    assert (code_of(answer.reason), answer.doubtful) == ("submit.timeout", True)
