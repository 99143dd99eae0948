"""Programs are killed and resume from a real snapshot server. They must end as an unsupervised run does."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import ciuic_progress
from ciuic.messages import code_of
from ciuic.states import ExitCode
from ciuic_hook.shared.saves.ledger import Kind
from ciuic_hook.shared.verification.result import Check
from tests.gpu import device
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]
slow = pytest.mark.slow
ROOT = Path(__file__).parents[3]
TRAINER, LIGHTNING, LOOP = (
    ROOT / f"tests/programs/snapshot_{name}.py" for name in ("trainer", "lightning", "loop")
)
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2")


def python_of(name):
    return (os.environ.get(name) or pytest.skip(f"{name} is not set")) if name else sys.executable


@pytest.fixture
def starts(make_starts):
    return make_starts(snapshots=True, memory_interval_steps=1)


def events(folder):
    return (folder / "events").read_text().splitlines()


def unsupervised(tmp_path, command, **variables):
    folder = tmp_path / "unsupervised"
    folder.mkdir()
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return folder


def listing(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())


def same_tensors(first, second):
    import torch

    if isinstance(first, torch.Tensor):
        return torch.equal(first, second)
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(same_tensors(first[key], second[key]) for key in first)
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(same_tensors, first, second))
    return not isinstance(first, int | float) or first == second


def assert_same_files(ours, theirs):
    import torch

    assert listing(ours) == listing(theirs)
    compared = [
        name for name in listing(ours) if name.endswith((".safetensors", "optimizer.pt", "optim_states.pt"))
    ]
    assert compared
    for name in compared:
        if (ours / name).read_bytes() != (theirs / name).read_bytes():  # a pickle may share equal strings
            assert same_tensors(
                *(torch.load(folder / name, weights_only=False) for folder in (ours, theirs))
            ), name


def kill_and_resume(starts, command, steps, *, exact=True, **variables):
    """The step and tier of each restart."""
    found = []
    for step in (*steps, ""):
        code, _ = starts.execute(*command, DIE=str(step), **variables)
        assert bool(code) == bool(step)
        found.append((starts.record["step"], starts.record.get("tier")))
    checks = [Check(**item.source) for item in starts.entries(Kind.CHECKED)]
    assert [check.step for check in checks if not check.differs] == [step for step, _ in found[1:]]
    assert all(check.verified and not check.changed for check in checks) == exact, checks
    return found[1:]


def reason_of(starts):
    return wait_for(lambda: starts.servers.report("0").reason, what="a reason")


@pytest.mark.parametrize(
    ("python", "words"),
    [
        ("", (TRAINER,)),
        pytest.param("", (*TORCHRUN, TRAINER), marks=slow),
        pytest.param("", (TRAINER, "moe"), marks=slow),
        *(pytest.param("", (*TORCHRUN, TRAINER, f"zero{stage}"), marks=slow) for stage in (1, 2, 3)),
        pytest.param("", (*TORCHRUN, TRAINER, "lora"), marks=slow),
        *(pytest.param("", (*TORCHRUN, TRAINER, "lora", f"zero{stage}"), marks=slow) for stage in (2, 3)),
        pytest.param("CIUIC_OLD_PYTHON", (TRAINER,), marks=slow),
        *(
            pytest.param("CIUIC_TRANSFORMERS4_PYTHON", (TRAINER, word), marks=slow)
            for word in ("plain", "lora")
        ),
    ],
    ids=lambda value: "-".join(Path(word).stem for word in value[-3:]) if isinstance(value, tuple) else value,
)
def test_a_trainer_loses_no_step_and_writes_the_same_files(starts, tmp_path, python, words):
    """Step 16 ends an epoch, and no loss is logged at 7 or 16."""
    command = (python_of(python), *words)
    assert kill_and_resume(starts, command, (7, 16)) == [(7, "memory"), (16, "memory")]
    expected = unsupervised(tmp_path, command)
    assert events(starts.work) == events(expected)
    assert_same_files(starts.work / "out", expected / "out")
    histories = [
        json.loads((folder / "out/checkpoint-20/trainer_state.json").read_text())
        for folder in (starts.work, expected)
    ]
    assert len({str([row.get("loss") for row in state["log_history"]]) for state in histories}) == 1


@pytest.mark.parametrize(
    "words",
    [
        (TRAINER,),
        pytest.param((*TORCHRUN, TRAINER, "zero2"), marks=slow),
        pytest.param((TRAINER, "moe"), marks=slow),
    ],
    ids=["plain", "zero2", "moe"],
)
def test_a_flush_writes_an_ordinary_checkpoint_from_which_the_next_job_resumes(starts, tmp_path, words):
    from transformers import AutoModelForCausalLM

    command, out = (sys.executable, *words), starts.work / "out"
    assert starts.execute(*command, DIE="15")[0]
    starts.servers.flush()
    assert sorted(path.name for path in out.iterdir()) == ["checkpoint-10", "checkpoint-15"]
    assert listing(out / "checkpoint-15") == [
        name.replace("step10", "step15") for name in listing(out / "checkpoint-10")
    ]
    assert not AutoModelForCausalLM.from_pretrained(out / "checkpoint-15", output_loading_info=True)[1][
        "missing_keys"
    ]
    starts.new_attempt()
    assert starts.execute(*command)[0] == 0
    assert (starts.record["step"], starts.record["tier"]) == (15, "disk")
    assert_same_files(out, unsupervised(tmp_path, command) / "out")


@slow
def test_the_script_in_a_flush_of_zero_3_gathers_its_weights(starts, tmp_path):
    import torch

    command = (sys.executable, *TORCHRUN, TRAINER, "zero3")
    assert starts.execute(*command, DIE="15")[0]
    starts.servers.flush()
    weights = []
    for step in (10, 15):
        folder, target = starts.work / f"out/checkpoint-{step}", tmp_path / f"weights-{step}"
        subprocess.run([sys.executable, folder / "zero_to_fp32.py", folder, target], check=True)
        weights.append(torch.load(target / "pytorch_model.bin"))
    saved, flushed = ({name: tensor.shape for name, tensor in item.items()} for item in weights)
    assert flushed == saved
    assert not same_tensors(*weights)


@slow
def test_the_experts_of_a_checkpoint_on_disk_are_loaded(make_starts, tmp_path):
    starts, command = make_starts(), (sys.executable, TRAINER, "moe")
    assert starts.execute(*command, DIE="13")[0]
    assert (starts.execute(*command)[0], starts.resumed) == (0, 10)
    assert_same_files(starts.work / "out", unsupervised(tmp_path, command) / "out")


@slow
def test_a_flush_that_lacks_the_files_of_a_callback_has_another_name(starts):
    command = (sys.executable, TRAINER, "extra")
    assert starts.execute(*command, DIE="15")[0]
    starts.servers.flush()
    assert sorted(path.name for path in (starts.work / "out").iterdir()) == [
        "checkpoint-10",
        "ciuic-checkpoint-15",
    ]
    starts.new_attempt()
    assert (starts.execute(*command)[0], starts.record["step"]) == (0, 15)


@slow
def test_a_flush_leaves_a_folder_of_its_name_that_is_not_this_runs(starts):
    command = (sys.executable, TRAINER)
    assert starts.execute(*command, DIE="15")[0]
    (other := starts.work / "out/checkpoint-15").mkdir()
    (other / "results").touch()
    starts.servers.flush()
    assert (other / "results").exists()  # until Trainer's own rotation
    starts.new_attempt()
    assert (starts.execute(*command)[0], starts.record["step"]) == (0, 15)
    assert not list(other.parent.glob("ciuic-*"))


@slow
def test_a_trainer_with_a_format_of_its_own_resumes_exactly(starts, tmp_path):
    command = (sys.executable, TRAINER, "counting")
    assert kill_and_resume(starts, command, (7, 13)) == [(7, "memory"), (13, "memory")]
    expected = unsupervised(tmp_path, command)
    assert events(starts.work)[-1] == events(expected)[-1] == "count 48"
    assert_same_files(starts.work / "out", expected / "out")


@slow
def test_a_trainer_that_restarts_its_epoch_takes_none(starts):
    starts.new_attempt(accept_loss=["batch"])
    assert kill_and_resume(starts, (sys.executable, TRAINER, "no-skip"), (13,), exact=False) == [(10, "disk")]
    assert "ignore_data_skip" in reason_of(starts)


@pytest.mark.parametrize(
    "program",
    [LOOP, pytest.param(TRAINER, marks=slow), pytest.param(LIGHTNING, marks=slow)],
    ids=lambda it: it.stem,
)
def test_a_program_that_maps_the_files_that_it_loads_resumes_exactly(starts, tmp_path, program):
    command = (sys.executable, program, "mmap")
    assert kill_and_resume(starts, command, (7, 13)) == [(7, "memory"), (13, "memory")]
    assert events(starts.work) == events(unsupervised(tmp_path, command))


@slow
def test_a_damaged_snapshot_gives_way_to_the_one_before(starts):
    command = (sys.executable, TRAINER)
    assert starts.execute(*command, DIE="14")[0]
    training = starts.entries(Kind.SAVED)[-1].training
    starts.servers.damage("0", f"{training}+trainer_state.json", containing=b'"global_step": 14')
    assert starts.execute(*command)[0] == 0
    assert (starts.record["step"], code_of(starts.record["fallback"])) == (13, "snapshot_server.damaged")


@slow
def test_the_second_training_of_a_script_does_not_get_the_snapshot_of_the_first(starts):
    command = (sys.executable, ROOT / "tests/programs/resume_trainer.py", "twice")
    assert starts.execute(*command, DIE="second-step-7")[0]
    code, output = starts.execute(*command)
    assert (code, starts.record["tier"]) == (0, "memory")
    assert "first rank 0 begins at 20" in output
    assert f"second rank 0 begins at {starts.record['step']}" in output


@slow
@pytest.mark.parametrize("words", [(), ("bar", "workers"), ("ddp",)], ids=["one", "workers", "ddp"])
def test_lightning_continues_exactly_in_the_middle_of_an_epoch(starts, tmp_path, words):
    command = (sys.executable, LIGHTNING, *words)
    assert kill_and_resume(starts, command, (5, 13)) == [(5, "memory"), (13, "memory")]
    expected = unsupervised(tmp_path, command)
    assert events(starts.work) == events(expected)
    assert listing(starts.work / "out") == listing(expected / "out")


@slow
def test_a_flush_of_lightning_is_one_file(starts):
    command = (sys.executable, LIGHTNING)
    assert starts.execute(*command, DIE="5")[0]
    starts.servers.flush()
    assert listing(starts.work / "out") == ["ciuic-step=5.ckpt"]
    starts.new_attempt()
    assert (starts.execute(*command)[0], starts.record["step"]) == (0, 5)


@slow
def test_a_lightning_hook_that_writes_files_is_called_for_checkpoints_alone(starts):
    assert starts.execute(sys.executable, LIGHTNING, "exporting")[0] == 0
    assert sorted(path.name for path in starts.work.glob("export-*")) == [
        "export-16.pt",
        "export-24.pt",
        "export-8.pt",
    ]
    assert "Exporting.on_save_checkpoint" in reason_of(starts)


@pytest.mark.parametrize(
    ("python", "words"),
    [
        ("", (*TORCHRUN, LOOP)),
        *(pytest.param("", (*TORCHRUN, LOOP, word), marks=slow) for word in ("own", "engine")),
        *(
            pytest.param("", (LOOP, word), marks=slow)
            for word in ("own", "generator", "workers", "stream", "accelerate", "peek")
        ),
        pytest.param("CIUIC_OLD_PYTHON", (LOOP,), marks=slow),
    ],
    ids=lambda value: "-".join(Path(word).stem for word in value[-3:]) if isinstance(value, tuple) else value,
)
def test_a_loop_with_keep_continues_exactly(starts, tmp_path, python, words):
    """Step 16 ends an epoch."""
    command = (python_of(python), *words)
    assert kill_and_resume(starts, command, (11, 16)) == [(11, "memory"), (16, "memory")]
    assert events(starts.work) == events(unsupervised(tmp_path, command))
    assert sorted(path.name for path in (starts.work / "out").iterdir()) == ["step-20", "step-24"]


@slow
def test_a_trainer_that_will_refuse_its_own_checkpoints_is_known_at_its_start(starts):
    program = "import runpy, transformers.utils.import_utils as u; u.is_torch_greater_or_equal = lambda *_, **__: False"
    early = f"from transformers import Trainer; {program}; runpy.run_path({str(TRAINER)!r})"
    assert starts.execute(sys.executable, "-c", early, DIE="1")[0]
    assert starts.entries(Kind.STARTED)[-1].reason == "old_torch"


def test_keep_names_what_it_cannot_restore():
    with pytest.raises(TypeError, match=r"cannot restore epoch \(int\)"):
        ciuic_progress.keep(epoch=3)


def test_a_loop_saves_on_request_and_resumes_without_snapshots(make_starts, tmp_path):
    starts, command = make_starts(), (sys.executable, LOOP)
    assert starts.execute(*command, PAUSE="12")[0] == ExitCode.SAVED
    starts.new_attempt()
    assert (starts.execute(*command)[0], starts.resumed) == (0, 13)
    assert events(starts.work) == events(unsupervised(tmp_path, command))


@slow
@pytest.mark.parametrize("program", [LOOP, TRAINER], ids=["loop", "trainer"])
def test_on_the_simulated_gpu_the_copy_is_complete_before_the_next_update(starts, tmp_path, program):
    command = (sys.executable, program, "cuda")
    variables = {**device.ENVIRONMENT, device.TRACE: str(tmp_path), "CUDA_VISIBLE_DEVICES": "0"}
    assert kill_and_resume(starts, command, (7,), **variables) == [(7, "memory")]
    assert events(starts.work) == events(unsupervised(tmp_path, command, **variables))
    assert not device.Trace(tmp_path).select("hazard")


@slow
@pytest.mark.parametrize("program", [LOOP, TRAINER], ids=["loop", "trainer"])
def test_the_check_waits_for_the_gpu_only_at_a_start_and_a_save(make_starts, tmp_path, program):
    starts, command = make_starts(), (sys.executable, program, "cuda")
    variables = {**device.ENVIRONMENT, device.TRACE: str(tmp_path), "CUDA_VISIBLE_DEVICES": "0"}
    assert kill_and_resume(starts, command, (14,), **variables) == [(10, "disk")]
    waits = [item for item in device.Trace(tmp_path).select("sync") if "/verification/" in item["site"]]
    assert {item["step"] for item in waits} == {0, 10, 20, 24}


@pytest.mark.parametrize(
    ("python", "launcher", "program", "words"),
    [
        ("", (), LOOP, ""),
        *(pytest.param("", (), program, "", marks=slow) for program in (TRAINER, LIGHTNING)),
        *(
            pytest.param("", TORCHRUN, TRAINER, words, marks=slow)
            for words in ("zero2", "zero3", "fsdp", "lora")
        ),
        *(
            pytest.param(python, TORCHRUN, TRAINER, words, marks=slow)
            for python in ("CIUIC_FACTORY_PYTHON", "CIUIC_SWIFT_PYTHON")
            for words in ("zero2", "zero3")
        ),
    ],
    ids=lambda value: getattr(value, "stem", None),
)
def test_a_copy_beside_the_next_pass_resumes_exactly(starts, tmp_path, python, launcher, program, words):
    """The kill may interrupt the copy of step 7."""
    command = (python_of(python), *launcher, ROOT / "tests/programs/as_large.py", program, *words.split())
    (killed, first), (code, second) = starts.execute(*command, DIE="7"), starts.execute(*command)
    assert (bool(killed), code, starts.record["tier"]) == (True, 0, "memory")
    assert starts.record["step"] in {6, 7}
    assert "copied beside" in first
    assert "training now waits" not in first + second
    assert {Check(**item.source).verified for item in starts.entries(Kind.CHECKED)} == {True}
    assert set(events(starts.work)) == set(events(unsupervised(tmp_path, command)))


HOLDS = """
import glob, os, torch, ciuic_progress
state = ciuic_progress.keep(model=torch.nn.Linear(3000, 3000), folder="out", save_steps=1)
for step in state.steps(3):
    files = [path for path in glob.glob("/proc/self/fd/*") if "ciuic-snapshot" in os.path.realpath(path)]
    print("step", step, "holds", sum(map(os.path.getsize, files)) >> 20, flush=True)
    if str(step) == os.environ.get("DIE"):
        os._exit(1)
"""


def test_a_loaded_snapshot_is_closed_before_the_first_step(starts):
    """A save may come first, and need its memory."""
    assert starts.execute(sys.executable, "-c", HOLDS, DIE="1")[0]
    code, output = starts.execute(sys.executable, "-c", HOLDS)
    assert (code, starts.record["tier"]) == (0, "memory")
    assert "step 1 holds 0" in output
