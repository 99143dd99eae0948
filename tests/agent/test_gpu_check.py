"""What a real agent checks before its workers start: the GPUs before a restart, torch's CUDA version at first."""

import os

import pytest

from ciuic.formats.protocol.gpu_health import FaultKind
from ciuic.formats.protocol.heartbeat import UNFIT
from ciuic.states import ControlPhase, ExitCode
from tests.trials import config_of
from tests.waiting import wait_for


def test_a_hanging_driver_prevents_no_restart(held, gpus):
    trial, _ = held(1, job={"gpus_per_node": 1}, generation="*")
    gpus.say({"hangs": 1})
    trial.in_place(2, ("0",))
    assert "continuing without the GPU check" in trial.log()
    trial.at_step(0, 1, generation=2)


@pytest.mark.slow  # tests/supervisor/service/test_gpu_health.py uses this check
def test_the_gpus_are_checked_before_each_restart(held, gpus):
    trial, _ = held(1, job={"gpus_per_node": 1}, generation="*")
    trial.in_place(2, ("0",))
    trial.at_step(0, 1, generation=2)
    gpus.say({"handle": -999})
    trial.order(ControlPhase.PREPARE, generation=3, master="", port=0)
    beat = wait_for(lambda: (beat := trial.beat("0")) and beat.ready_for == 3 and beat, what=trial.log)
    assert [fault.kind for fault in beat.gpu_faults] == [FaultKind.UNUSABLE]


def test_a_driver_too_old_for_torch_keeps_the_built_in_trainer_from_starting(start, gpus, tmp_path):
    (tmp_path / "site/torch").mkdir(parents=True)
    (tmp_path / "site/torch/__init__.py").touch()
    (tmp_path / "site/torch/version.py").write_text('__version__ = "2.13.0"\ncuda = "13.0"\n')
    gpus.say({"cuda": 12040})
    paths = os.pathsep.join(filter(None, [str(tmp_path / "site"), os.environ.get("PYTHONPATH")]))
    job = {"gpus_per_node": 1, "warm": False, "environment": {"PYTHONPATH": paths}}
    config = config_of(job=job)
    built_in = config.model_copy(
        update={"job": config.job.model_copy(update={"command": []})}
    )  # needs no data
    trial = start(built_in)
    trial.end()
    beat = trial.beat("0")
    assert (beat.done_code, beat.workers) == (ExitCode.CONFIG, ())
    assert all(version in beat.health[UNFIT]["why"] for version in ("13.0", "12.4"))
    start(config).at_step(0, 1)  # a user's command may have a torch of its own
