"""Without a failure, ciuic changes nothing: a program's standard output, exit code and files are those of a run alone.

Each case is a line of shell, in which `run` stands for nothing or for `ciuic run --follow --`.
"""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.harness import SETTINGS
from tests.terminal import CIUIC

PROGRAMS = Path(__file__).parents[1] / "programs"
TORCHRUN = "python -m torch.distributed.run --standalone --nproc_per_node 2"
slow, train = pytest.mark.slow, pytest.mark.train

OTHERS = {
    "credentials": "run python ordinary.py credentials > out.jsonl",
    "one-file": "run sh -c 'python ordinary.py credentials; printf \"\\r1%%|#\\r2%%|##\\n\" >&2' 2>&1 | grep -e '^{' -e '%|'",
    "filter": "seq 200000 | run python ordinary.py scores | sort -n | tail -3",
    "binary": "seq 300000 | gzip -n | run gzip -d | run gzip -n > numbers.gz",
    "large": "run python ordinary.py embeddings | cksum",
    "slow-reader": "mkfifo go; run sh -c 'head -c 60000 /dev/zero; echo > go; seq 3000000' | { cat go; cksum; }",
    "file-input": "seq 50 > in.txt; { read first; run python ordinary.py twice; } < in.txt",
    "file-position": "seq 10 > in.txt; { read first; run head -n 2; echo rest; cat; } < in.txt",
    "here-document": "run awk '{ total += $1 } END { print total }' <<END\n1\n2\nEND",
    "named-input": "seq 5 | run paste /dev/stdin -s",
    "empty-input": "true | run wc -l; run wc -l < /dev/null",
    "while-read-pipe": 'seq 3 | while read n; do run sh -c "echo $n > $n.txt"; done',
    "while-read-file": 'seq 3 > list; while read n; do run echo "$n"; done < list',
    "pipeline": "run bash -c 'yes | head -100000 | sort | uniq -c'",
    "tee": "run bash -c 'exec > >(tee copy.txt); seq 100000' | cat",
    "no-line-end": "run printf 'a\\0b\\377'",
    "other-encoding": "PYTHONIOENCODING=gbk run python -c 'print(\"损失\")'",
    "arguments": "run printf '[%s]' '' ' a  b ' '$HOME' '{secret:HOME}' '%j' \"'\" '*' $'x\\ny'",
    "variables": "TARGET_KEY=corrected DISPLAY=:7 run sh -c 'echo $TARGET_KEY $DISPLAY; umask'",
    "exit-code": "run sh -c 'echo partial; no-such-program'",
    "early-exit": "run python ordinary.py early",
    "error-text": "run python ordinary.py error_text",
    "caught-child": "run python ordinary.py caught_child",
    "fallback": "run sh -c 'python -c \"raise ValueError\" || python ordinary.py credentials'",
    "probe": "run sh -c 'python -c \"import missing\"; echo $?'",
    "tested-status": "run sh -c 'python ordinary.py missing; status=$?; echo $status'",
    "closed-inner-pipe": "run sh -c 'python ordinary.py embeddings | head -1'",
    "closed-pipe": "run yes | head -3",
    "closed-pipe-handled": "run sh -c 'yes; echo $? > status' | head -3",
    "closed-merged-pipe": "run yes 2>&1 | grep -m 3 '^y$'",
    "late-error": "mkfifo go; { run sh -c '{ cat go; echo late >&2; } &' 2>&1 >/dev/null; echo > go; } | grep late",
    "closed-streams": "run touch result <&- >&- 2>&-",
    "buffered": "run python ordinary.py with_child | cat",
    "buffered-inside": "run sh -c 'python ordinary.py with_child > out.txt'",
    "buffered-with-torch": "run python ordinary.py with_torch",
    "own-file": "{ echo first; run sh -c 'python ordinary.py with_child; seq 9999; wc -l < out'; echo last; } > out",
    "own-file-and-pipe": "seq 5 > out; seq 9 | run sh -c 'cat; wc -l < out' >> out",
    "own-file-late": "mkfifo go done; run sh -c '{ cat go; echo > done; } &' > out; echo late > go; cat done",
    "one-file-for-two": "{ run seq 30000 & run seq 30000; wait; } > out; wc -c out; rm out",
    "seekable": "run python ordinary.py archive > out.zip",
    "quoted-nan": r"run printf 'batch 1 loss: 2.0\nbatch 2 loss: nan\nbatch 3 loss: nan\n'",
    "cancelled-alarm": "run python ordinary.py cancelled_alarm",
    "suspended-child": "run python ordinary.py suspended_child",
    "suspended-by-shell": "run sh -c 'sleep 9 & kill -STOP $!; sleep 5; kill -CONT $!; wait; echo suspended_child'",
    "pool": "run python ordinary.py pool",
    "daemon": "mkfifo ask answer; run python ordinary.py daemon; echo hello > ask; cat answer",
    "background": "mkfifo go; { run sh -c '{ cat go; seq 100000; } & echo first'; echo later > go; } | cksum",
    "archive": "mkdir in; seq 9 > in/a; run tar --mtime=@0 -cf - in | tar -xf - --one-top-level=out",
}
DEFAULT = {"credentials", "filter", "while-read-file", "background", "own-file"}
TRAININGS = {
    "torchrun": ("plain.py", f"{TORCHRUN} train.py out 40 | wc"),
    "sweep": ("sweep.py", "python train.py loop 1e30 0.01 1e31 0.03"),
    "sweep-of-processes": ("sweep.py", "python train.py loop forks 1e30 0.03"),
    "result-folders": ("step_folders.py", "python train.py"),
    "loop": ("shapes_loop.py", "python train.py"),
    "trainer": (
        "shapes_trainer.py",
        "python train.py merging save_calls unfrozen renamed_keys added_adapter",
    ),
    "trainer-saves": ("shapes_trainer.py", "python train.py stages smaller_batches edits renames exports"),
    "lightning": ("shapes_lightning.py", "python train.py shrinking counted_saves outside best"),
    "stateful-loop": ("stateful/with_loop.py", "python train.py plain outside_state_dict accumulation"),
    "stateful-trainer": (
        "stateful/with_trainer.py",
        "python train.py average reference rollouts critic annealing",
    ),
    "stateful-lightning": (
        "stateful/with_lightning.py",
        "python train.py plain backbone average plateau manual",
    ),
}
TIMED = r"/runtime\|^\[20..-/d"  # Trainer prints its speed, and DeepSpeed the time
KEPT = {
    "loop": "ciuic-checkpoints",
    "stateful-loop": "plain outside_state_dict accumulation",
}  # `keep` saves only under ciuic


def outcome(harness, name, line, program, wrapper=()):
    """Both runs use one path, which a program may record in its files."""
    folder = harness.folder / "work"
    folder.mkdir()
    shutil.copy(PROGRAMS / program, folder / name)
    for module in ("gate.py", "stateful/shapes.py"):
        shutil.copy(PROGRAMS / module, folder)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [
            "bash",
            "-c",
            f'set -o pipefail; unset PYTHONUNBUFFERED; run() {{ {shlex.join(wrapper)} "$@"; }}\n{line}',
        ],
        cwd=folder,
        env=harness.environment() | {"PATH": path, "PYTHONDONTWRITEBYTECODE": "1", "PYTHONHASHSEED": "0"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=600,
        check=False,
    )
    found = {
        str(item.relative_to(folder)): item.is_file() and hashlib.sha256(item.read_bytes()).hexdigest()
        for item in folder.rglob("*")
    }
    folder.rename(harness.folder / ("ours" if wrapper else "alone"))
    return {"stdout": done.stdout, "code": done.returncode, "files": found}, done.stderr.decode(
        errors="replace"
    )


def assert_equal(harness, *case):
    options = [f"--set={item}" for item in (*SETTINGS, f"alerts.wecom.base_url={harness.bot.url}")]
    options += ["--set=monitor.hang_floor_s=1"] * ("suspended_child" in case[1])
    alone, _ = outcome(harness, *case)
    ours, errors = outcome(harness, *case, (str(CIUIC), "run", "--follow", *options, "--"))
    assert alone["code"] in {0, 127, 141}  # the case has worked as written
    assert alone["stdout"] or len(alone["files"]) > 3
    assert ours == alone, errors[-3000:]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in DEFAULT else slow) for name in OTHERS]
)
def test_a_program_that_is_no_training(harness, name):
    assert_equal(harness, "ordinary.py", OTHERS[name], "ordinary.py")


@train
@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", TRAININGS)
def test_a_training(harness, name):
    program, command = TRAININGS[name]
    line = f"run {command} | sed '{TIMED}' && rm -rf {KEPT.get(name, '')}"
    assert_equal(harness, "train.py", line, program)
