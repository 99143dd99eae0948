"""Real frameworks are killed and started again with the same command."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from ciuic_hook.shared.saves.ledger import Kind

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PROGRAMS = Path(__file__).parents[2] / "programs"
TRAINER = PROGRAMS / "resume_trainer.py"
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2")


def test_two_trainings_in_one_folder_resume_only_from_what_all_their_ranks_finished(make_starts):
    starts, command = make_starts(), (*TORCHRUN, TRAINER, "twice")
    assert starts.execute(*command, DIE="first-save-15")[0]
    assert starts.entries(Kind.SAVED)[-1].step == 10

    code, output = starts.execute(*command, DIE="second-step-7")
    assert code
    assert starts.resumed == 10
    for rank in (0, 1):
        assert f"first rank {rank} begins at 10" in output
        assert f"second rank {rank} begins at 0" in output
    (uninterrupted,) = re.findall("first rank 0 (ends at 20.*)", output)

    code, output = starts.execute(*command)
    assert code == 0
    assert starts.resumed == 5
    assert "first rank 1 begins at 20" in output
    assert "second rank 1 begins at 5" in output
    assert f"first rank 0 {uninterrupted}" in output
    assert f"second rank 0 {uninterrupted}" in output
    starts.keeper.end(completed=True)
    assert not list(starts.run.path.glob("protected/kept"))


@pytest.mark.parametrize(("place", "step"), [("step-12", 10), ("save-10", 5)])
def test_checkpoints_count_after_torchs_store_has_died_with_the_launcher(make_starts, place, step):
    starts, command = make_starts(), (*TORCHRUN, TRAINER)
    until_all_exit = ("sh", "-c", '"$@" | cat', "sh")
    starts.execute(*until_all_exit, *command, LAUNCHER_DIES="first-step-3", DIE=f"first-{place}")
    code, output = starts.execute(*command)
    assert code == 0
    assert re.findall(r"begins at (\d+)", output) == [str(step)] * 2


def test_a_new_folder_a_named_checkpoint_and_weights_alone_do_not_hinder_a_resume(make_starts, tmp_path):
    """The run directory is invisible, as in a container."""
    starts, command = make_starts(), (sys.executable, TRAINER, "stamped", "model-only")
    hidden = {"CIUIC_RUN_DIR": f"/nonexistent/{starts.run.run_id}"}
    assert starts.execute(*command, DIE="first-step-12", **hidden)[0]
    (saved,) = starts.work.glob("out/*/checkpoint-10")
    shutil.rmtree(saved)
    older = tmp_path / "checkpoint-1"
    older.mkdir()
    code, output = starts.execute(*command, NAMED=str(older), **hidden)
    assert code == 0
    assert "first rank 0 begins at 10" in output
    assert "ends at 20, rate 0.000000" in output
    assert not list(starts.work.rglob(".ciuic-*/kept"))


def test_the_ranks_of_a_trainer_on_deepspeed_resume_from_the_same_checkpoint(make_starts):
    """On CPUs, Accelerate takes each rank for a single process."""
    starts, command = make_starts(), (*TORCHRUN, TRAINER, "deepspeed")
    assert starts.execute(*command, DIE="first-step-12", DS_ACCELERATOR="cpu")[0]
    step = starts.entries(Kind.SAVED)[-1].step
    shutil.rmtree(starts.work / f"out/checkpoint-{step}")
    code, output = starts.execute(*command, DS_ACCELERATOR="cpu")
    assert code == 0
    assert re.findall(r"begins at (\d+)", output) == [str(step)] * 2
    assert {item.framework for item in starts.entries(Kind.SAVED)} == {"trainer"}


@pytest.mark.parametrize(
    ("package", "strategy"), [("lightning.pytorch", "ddp"), ("pytorch_lightning", "auto")]
)
def test_lightning_resumes_from_the_version_before(make_starts, package, strategy):
    starts, command = make_starts(), (sys.executable, PROGRAMS / "resume_lightning.py", package, strategy)
    assert starts.execute(*command, DIE="17")[0]
    (last,) = starts.work.glob("lightning_logs/version_0/checkpoints/last.ckpt")
    last.unlink()
    code, output = starts.execute(*command)
    assert code == 0
    assert set(re.findall(r"begins at (\d+)", output)) == {"15"}
    assert starts.resumed == 15


def test_deepspeed_survives_a_kill_while_it_overwrites_its_only_checkpoint(make_starts):
    starts = make_starts(resume_args=["--load", "{checkpoint}"])
    command = (*TORCHRUN, PROGRAMS / "resume_deepspeed.py")
    assert starts.execute(*command, DIE="15", DS_ACCELERATOR="cpu")[0]
    assert starts.entries(Kind.SAVED)[-1].step == 10
    code, output = starts.execute(*command, DS_ACCELERATOR="cpu")
    assert code == 0
    assert "rank 1 begins at 10" in output
    assert starts.resumed == 10


def test_deepspeed_is_stopped_before_it_saves_over_a_checkpoint_that_it_did_not_load(make_starts):
    starts = make_starts(resume="self")
    command = (*TORCHRUN[:-1], "--nproc_per_node=1", PROGRAMS / "resume_deepspeed.py")
    assert starts.execute(*command, DIE="15", DS_ACCELERATOR="cpu")[0]
    assert starts.execute(*command, DS_ACCELERATOR="cpu")[0]
    assert [item.step for item in starts.entries(Kind.BEHIND)] == [10]
    assert [item.step for item in starts.entries(Kind.SAVED)] == [5, 10]


def test_torch_save_may_not_overwrite_a_checkpoint_that_was_not_loaded(make_starts):
    starts = make_starts(foreign_glob="ckpt.pt", resume="self")
    save = "import torch; torch.save({}, 'ckpt.pt')"
    assert starts.execute(sys.executable, "-c", save.format(300))[0] == 0
    good = (starts.work / "ckpt.pt").read_bytes()
    assert starts.execute(sys.executable, "-c", save.format(50))[0] == 77
    assert (starts.work / "ckpt.pt").read_bytes() == good
    assert Path(starts.entries(Kind.BEHIND)[0].kept).read_bytes() == good
    starts.new_attempt()
    assert starts.execute(sys.executable, "-c", save.format("torch.load('ckpt.pt') + 1"))[0] == 0


def test_lora_under_deepspeed_resumes_without_its_frozen_weights_but_not_without_others(make_starts):
    variable = "CIUIC_TRANSFORMERS4_PYTHON"
    python = os.environ.get(variable) or pytest.skip(f"{variable} is not set")
    starts, command = make_starts(), (python, *TORCHRUN[1:], PROGRAMS / "resume_peft.py")
    variables = {"DS_ACCELERATOR": "cpu", "PYTHONSAFEPATH": "", "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1"}
    (starts.work / "kill-15").touch()
    assert starts.execute(*command, **variables)[0]
    (starts.work / "train-head").touch()
    assert "Missing key(s) in state_dict" in starts.execute(*command, **variables)[1]
    (starts.work / "train-head").unlink()
    assert starts.execute(*command, **variables)[0] == 0
    assert (starts.work / "starts").read_text().split() == ["0", "10"]
