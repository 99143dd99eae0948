"""Known programs without any setting. Megatron, verl, ms-swift and torchtitan are stand-ins: they need a GPU."""

import os
import shlex
import shutil
import signal
import sys

import pytest

from ciuic.agent.command.ranks.known import exit_signal
from ciuic.cli.launch.command_warnings import resume_warnings
from ciuic.config import parse
from ciuic.formats.checkpoints.marker import MarkedPattern, named_step
from ciuic.formats.journal import events as ev
from ciuic_hook.shared.programs import MARKER, PROGRAMS, describe, settings_in
from tests.ciuic_hook.resume.test_nan_runs import PROGRAMS as FOLDER
from tests.ciuic_hook.resume.test_nan_runs import TORCHRUN, Run
from tests.ciuic_hook.resume.test_replicas import await_copy, submit
from tests.storage import CREDENTIALS
from tests.waiting import wait_for

__all__ = ["submit"]
MEGATRON = FOLDER / "megatron_standin.py"
RESUMING = "--train-iters 40 --save out --load ./out/"
STOP = 'checkpoint.without_resume = "stop"'
slow = pytest.mark.slow


@pytest.fixture
def start(harness, tmp_path):
    def run(program, arguments, *settings, files=(), launcher=()):
        command = [sys.executable, *launcher, program, *arguments.split()]
        return Run(harness, tmp_path, command, [STOP, *settings], dict(files))

    return run


def follow_advice(run, text, *options):
    """Run the command that the text gives."""
    line = next(line for line in text.splitlines() if line.startswith("ciuic resume"))
    run.harness.ciuic(*shlex.split(line)[1:], *options)
    run.run.wait_for_end()


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        (RESUMING, ""),
        pytest.param(RESUMING, "monitor.hook = false", marks=slow),
        pytest.param("--save=out --load=out", "", marks=slow, id="known by its marker"),
    ],
)
def test_megatron_continues_from_what_its_marker_names(start, arguments, settings):
    run = start(MEGATRON, arguments, settings, files={"do-tear-30": "x"})
    run.ends("completed")
    assert run.starts == [0, 20]
    assert [item.step for item in run.run.events(ev.CheckpointSeen)][:2] == [10, 20]
    assert any("step 20" in text and "restart" in text.lower() for text in run.alerts)
    assert "moved the incomplete checkpoint" in run.show("logs")


@slow
def test_megatron_is_continued_after_the_duration_in_its_arguments(start):
    run = start(MEGATRON, f"{RESUMING} --exit-duration-in-mins 0.05")
    assert "of 40" not in run.ends("completed").reason
    assert len(run.starts) > 1


def test_a_lost_checkpoint_and_its_marker_are_put_back(start):
    run = start(MEGATRON, f"{RESUMING} --hold 25", files={"do-kill-25": "x"})
    complete = "protected/kept/*/a*/iter_0000020"  # not `partial-*`, which is still being copied
    wait_for(lambda: list(run.run.directory.path.glob(complete)), what="the protected copy")
    shutil.rmtree(run.project / "out/iter_0000020")
    (run.project / "out" / MARKER).write_text("")
    (run.project / "go").touch()
    run.ends("completed")
    assert run.starts == [0, 20]


@slow
def test_a_torn_first_save_leaves_the_marker_on_the_checkpoint_from_before_the_run(start):
    files = {f"out/{MARKER}": "10", "out/iter_0000010/__0_0.distcp": "     100", "do-tear-110": "x"}
    run = start(MEGATRON, "--train-iters 112 --save out --load out", files=files)
    run.ends("completed")
    assert run.starts == [100, 100]


@slow
def test_megatron_continues_from_a_replica(harness, submit, tmp_path):
    project = tmp_path / "project"
    (project / "do-kill-25").write_text("x")
    run = submit("megatron_standin.py", arguments=f"{RESUMING} --hold 25")
    await_copy(run, 20)
    shutil.rmtree(project / "out")
    shutil.rmtree(run.directory.path / "protected")
    (project / "go").touch()
    run.wait_for_end()
    assert (project / "starts").read_text().split() == ["0", "20"]
    harness.ciuic("checkpoints", run.id, "--verify", **CREDENTIALS)


@pytest.mark.parametrize(
    ("options", "launcher"),
    [
        ("", ()),
        pytest.param("--exit-signal SIGUSR2", (), marks=slow),
        pytest.param("--exit-signal SIGINT", ("-I",), marks=slow),
        pytest.param("", TORCHRUN, marks=slow),
    ],
)
def test_a_pause_sends_megatrons_signal_and_its_exit_with_0_counts_as_saved(start, options, launcher):
    run = start(MEGATRON, f"{RESUMING} --hold 13 --exit-signal-handler {options}", launcher=launcher)
    wait_for(lambda: run.run.status()["step"] == 13, seconds=100, what="iteration 13")
    run.harness.ciuic("pause", run.run.id)
    run.run.wait_for_end("paused")
    assert run.run.history().newest_checkpoint.step == 13
    assert "did not save" not in run.show("status")
    run.harness.ciuic("resume", run.run.id)
    run.run.wait_for_end()
    assert run.starts == [0, 13]


@pytest.mark.parametrize("launcher", [(), pytest.param(TORCHRUN, marks=slow)])
def test_exit_code_16_is_restarted_even_twice_at_one_iteration(start, launcher):
    run = start(MEGATRON, RESUMING, files={"do-rerun-14": "xx"}, launcher=launcher)
    run.ends("completed")
    assert run.starts == [0, 14, 14]
    assert [item.entry for item in run.run.events(ev.Judged)][:2] == ["megatron-rerun"] * 2


def test_megatron_without_load_is_told_the_option(start):
    run = start(MEGATRON, "--train-iters 40 --save out", files={"do-kill-25": "x"})
    run.ends("failed")
    option = f"""--set 'checkpoint.resume_args=["--load", "{run.project / "out"}"]'"""
    warning, stop = run.alerts[0], run.alerts[-1]
    assert "no known way to resume" in warning
    refusal = run.harness.ciuic("resume", run.run.id, check=False)
    for text in (warning, stop, run.show("status"), refusal.stdout + refusal.stderr):
        assert option in text
    follow_advice(run, stop)
    assert run.starts == [0, 20]


OWN = """
import argparse, json, os, pathlib, time
parser = argparse.ArgumentParser()
parser.add_argument("--resume_from_checkpoint")
path = parser.parse_args().resume_from_checkpoint
first = json.loads(pathlib.Path(path).read_text()) if path else 0
print(first, file=open("starts", "a"), flush=True)
os.makedirs("out", exist_ok=True)
for step in range(first + 1, 31):
    print({"loss": 1.0, "step": step}, flush=True)
    time.sleep(0.1)
    if step % 10 == 0:
        pathlib.Path(f"out/step-{step}.json").write_text(str(step))
    if step == 25 and not first:
        os._exit(1)
"""


@pytest.mark.parametrize("pattern", ['checkpoint.foreign_glob = "out/step-*"', pytest.param("", marks=slow)])
def test_an_option_of_the_programs_parser_is_named(start, pattern):
    run = start("own.py", "", pattern, files={"own.py": OWN})
    run.ends("failed")
    for text in (run.alerts[0], run.alerts[-1]):
        assert 'resume_args=["--resume_from_checkpoint", "{checkpoint}"]' in text
        assert ("foreign_glob" in text) == (not pattern)
        assert "foreign_glob=" not in text
    follow_advice(run, run.alerts[-1], *([] if pattern else ["--set", "checkpoint.foreign_glob=out/step-*"]))
    assert run.starts == [0, 20]


@slow
def test_a_bar_over_the_remaining_steps_continues_the_count(start):
    source = OWN.replace("range(first + 1, 31)", "__import__('tqdm').trange(first + 1, 31, mininterval=0)")
    source = source.replace("""print({"loss": 1.0, "step": step}, flush=True)""", "pass")
    settings = (
        'checkpoint.foreign_glob = "out/step-*"',
        'checkpoint.resume_args = ["--resume", "{checkpoint}"]',
    )
    run = start("own.py", "", *settings, files={"own.py": source})
    run.ends("completed")
    assert run.starts == [0, 20]
    assert run.run.status()["step"] in {29, 30}


# Only the calls that the hook wraps, and each program's way to save and to log.
LOOP = """
import os, pathlib, sys, time
sys.path.insert(0, os.getcwd())
from types import SimpleNamespace as Settings
def train(first, line, save):
    print(first, file=open("starts", "a"), flush=True)
    for step in range(first + 1, 31):
        print(line % step, flush=True)
        time.sleep(0.1)
        if step % 10 == 0:
            save(step)
        if step == 25 and not first:
            os._exit(1)
def write(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(str(value))
"""
VERL = f"""{LOOP}
from hydra.core.utils import run_job
mode = "auto" if "trainer.resume_mode=auto" in sys.argv else "disable"
run_job(task_function=None, config=Settings(trainer=Settings(default_local_dir="out", resume_mode=mode)))
marker = pathlib.Path("out/{MARKER}")
def save(step):
    write(pathlib.Path(f"out/global_step_{{step}}/actor/model"), step)
    write(marker, step)
train(int(marker.read_text()) if mode == "auto" else 0, "step:%d - actor/pg_loss:0.5", save)
"""
SWIFT = f"""{LOOP}
from swift.megatron.trainers.base import BaseMegatronTrainer
out = pathlib.Path(f"out/v{{os.getpid()}}")
BaseMegatronTrainer(Settings(output_dir=str(out), tuner_type="lora", no_save_optim=False), None)
def save(step):
    write(out / f"checkpoint-{{step}}/{MARKER}", step)
    write(out / f"checkpoint-{{step}}-merged/{MARKER}", 0)
    (out / "link").symlink_to(f"checkpoint-{{step}}")
    (out / "link").replace(out / "last-checkpoint")
resumed = sys.argv[1::2] == ["--mcore_adapter", "--finetune"]
first = int(pathlib.Path(sys.argv[2], "{MARKER}").read_text()) if resumed else 0
train(first, "{{'loss': 1.5, 'iteration': '%d/30'}}", save)
"""
TITAN = f"""{LOOP}
from torchtitan.trainer import Trainer
Trainer(config=Settings(dump_folder="out", checkpointer=None))
train(0, "step: %2d  loss:  8.00000  grad_norm:  1.0", print)
"""
LIBRARIES = {
    "hydra/core/utils.py": "def run_job(task_function, config): pass",
    "swift/megatron/trainers/base.py": "class BaseMegatronTrainer:\n def __init__(self, args, template): pass",
    "torchtitan/trainer.py": "class Trainer:\n def __init__(self, config): pass",
}


@pytest.mark.parametrize("source", [VERL, pytest.param(SWIFT, marks=slow)], ids=["verl", "ms-swift"])
def test_settings_that_are_not_on_the_command_line(start, source):
    run = start("own.py", "", files={"own.py": source, **LIBRARIES})
    run.ends("failed")
    follow_advice(run, run.alerts[-1])
    assert run.starts == [0, 20]


@slow
def test_torchtitan_without_a_checkpointer(start):
    run = start("own.py", "", files={"own.py": TITAN, **LIBRARIES})
    run.ends("failed")
    assert "Set `checkpointer`" in run.alerts[0]


@pytest.mark.parametrize(
    ("words", "resumes", "arguments", "obstacle"),
    [
        ("--save /o --load /o/", True, (), ""),
        ("--load /a --save=o --load ../work/o", True, (), ""),
        ("--save /o --load /pretrained", False, ("--load", "/o"), ""),
        ("--save /o --load /o --pretrained-checkpoint /p", True, (), ""),
        ("--save /o --load /o --finetune", False, (), "--finetune"),
        ("--save /o --load /o --ckpt-step 5", False, (), "--ckpt-step"),
        ("--lr 1", False, (), "--save"),
        ("--save msc://b/o --load msc://b/o", True, (), ""),
        ("--save msc://b/o --load msc://b/p", False, ("--load", "msc://b/o"), ""),
    ],
)
def test_megatrons_arguments(words, resumes, arguments, obstacle):
    found = describe(PROGRAMS[0], settings_in(words.split()).get, "/work")
    assert (found.resumes, found.arguments, found.obstacle) == (resumes, arguments, obstacle)
    assert (found.layout is None) == ("msc" in words or "--save" not in words)


@pytest.mark.parametrize(
    ("words", "number"),
    [
        ("--save o --exit-signal-handler", signal.SIGTERM),
        ("--exit-signal=SIGUSR1 --exit-signal-handler --save o", signal.SIGUSR1),
        ("--save o --exit-signal SIGUSR1", 0),
        ("--exit-signal-handler", 0),
        ("--save o --exit-signal-handler --exit-signal SIGNONE", 0),
        ("--save o --exit-signal-handler --exit-signal-handler-for-training", 0),
    ],
)
def test_the_exit_signal(words, number):
    assert exit_signal(words.split()) == number


@pytest.mark.parametrize(
    ("text", "step"),
    [
        (b"20", 20),
        (b"\xef\xbb\xbf 20\r\n", 20),
        (b"release", None),
        (b"", None),
        (b"\xff\0", None),
        (b"-1", None),
    ],
)
def test_only_a_marker_with_a_step_names_a_checkpoint(tmp_path, text, step):
    out = tmp_path / "run [7]"
    for name in ("iter_0000010", "iter_0000020", "iter_0000030", "release"):
        (out / name).mkdir(parents=True)
    (out / MARKER).write_bytes(text)
    pattern = MarkedPattern(os.fspath(out), PROGRAMS[0].layout, tmp_path / "run")
    assert named_step(out / MARKER) == step
    assert [item.step for item in pattern.matches()] == ([20] if step else [])
    assert [item.step for item in pattern.unmarked()] == ([30] if step else [10, 20, 30])


@pytest.mark.parametrize(("words", "warnings"), [(RESUMING, 0), ("--train-iters 40 --save out", 1)])
def test_check_knows_that_megatron_resumes(words, warnings):
    config = parse(
        {"job": {"command": ["python", "pretrain_gpt.py", *words.split()]}}, source="test", bases=()
    )
    assert len(list(resume_warnings(config))) == warnings
