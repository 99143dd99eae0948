"""The users of a shared parser read the same input alike."""

import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.agent.command.checkpoints.scanner import _lives
from ciuic.agent.command.progress.bars import read_bar
from ciuic.agent.command.progress.numbers import numbers_in
from ciuic.agent.command.sbatch.failures import reported_failure
from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.progress import Progress
from ciuic.system import mounts
from ciuic.system.process_tree import read_process
from ciuic_hook.shared import process_role


def steps_counted(lines):
    progress, text = Progress(), "\n".join(lines).lower().encode()
    progress.take(text, 0, len(text))
    return progress.count


def test_a_process_name_may_hold_brackets_and_half_a_character():
    script = r"open('/proc/self/comm', 'wb', 0).write(b'a) Z (\xe8\xae'); print(flush=True); open(0).read()"
    with subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        found = read_process(child.pid)
        assert found.name == "a) Z (\ufffd"
        assert process_role.status(child.pid)[1:] == (found.parent, found.started)
        assert _lives(child.pid)
    assert not _lives(child.pid)


@pytest.mark.parametrize("source", ["server:/x", ""])
@pytest.mark.parametrize("name", ["team data", "训练\u3000数据", "a - b"])
def test_a_mount_point_may_hold_spaces(monkeypatch, name, source):
    point = "/mnt/" + name.replace(" ", r"\040")
    mountinfo = (
        "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        f"30 22 0:40 / {point} rw - autofs systemd-1 rw\n"
        f"31 30 0:41 / {point} rw shared:7 - nfs4 {source} vers=4.2,noac\n"
    )
    monkeypatch.setattr(mounts, "read_mountinfo", lambda: mountinfo)
    runs = Path("/mnt", name, "runs")
    assert mounts.mount_of(runs).options == ("rw", "vers=4.2", "noac")
    assert mounts.mount_of(runs).kind == "nfs4"
    assert mounts.mount_of(Path(f"/mnt/{name}2")).kind == "ext4"


@pytest.mark.parametrize("elapsed", ["59:59", "1:00:00", "13:38:02", "240:00:00"])
@pytest.mark.parametrize("name", ["", "Steps:"])
def test_a_bar_counts_however_long_it_has_run(name, elapsed):
    lines = [f"{name}  10%|#    | {step}/9000 [{elapsed}<9:00:00,  4.00s/it]" for step in (900, 901, 902)]
    assert [read_bar(line).done for line in lines] == [900, 901, 902]
    assert steps_counted(lines) == 3


@pytest.mark.parametrize(
    "form", ["Step [N/90]", '{"step": N,', "global_step=N", "iter：N", "max_iter=90 itr N"]
)
def test_a_step_line(form):
    lines = [form.replace("N", str(step)) + " loss: 2.5" for step in (0, 1, 1, 2)]
    assert [numbers_in(line).step for line in lines] == [0, 1, 1, 2]
    assert steps_counted(lines) == 3


@pytest.mark.parametrize(
    ("line", "step"),
    [
        ("total steps: 900 | cur_step=7 | loss=nan", 7),
        ("total_step: 7, loss: nan, s/iter: 1.2", 7),
        ("time_per_step=3 step=7.0 loss=nan", 7),
        ("[ft_step_1000] epoch 1 batch 7 loss nan", None),
        ("epoch 1 | loss nan | 35 ms/step (1200 tok/s)", None),
    ],
)
def test_a_total_a_rate_or_a_name_is_not_the_current_step(line, step):
    assert numbers_in(line).step == step


def test_a_timing_does_not_hide_the_step():
    assert steps_counted(f'{{"timing/step": 10.53, "step": {step}, "loss": 2.5}}' for step in range(9)) == 9


@pytest.mark.parametrize(
    ("ending", "code", "entry"),
    [
        ("Killed", -9, "exit-killed"),
        ("Broken pipe", -13, "error-line"),
        ("Bad system call (core dumped)", -31, "exit-crashed"),
    ],
)
def test_a_task_that_a_signal_has_ended(ending, code, entry):
    line = f"srun: error: gpu-3: tasks 4-6,9: {ending}"
    failure = reported_failure(line)
    assert (failure.node, failure.task, failure.code) == ("gpu-3", 4, code)
    assert diagnose_lines((line,)).entry.name == entry


def test_the_mount_table_is_parsed_again_only_when_it_has_changed():
    table = "1 0 8:1 / / rw - ext4 /dev/a rw\n"
    assert mounts.parse_mounts(table) is mounts.parse_mounts(table)
    assert [mount.kind for mount in mounts.parse_mounts(table.replace("ext4", "nfs4"))] == ["nfs4"]
