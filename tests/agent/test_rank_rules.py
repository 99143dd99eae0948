"""The rules by which exits are judged, output is attributed and saves are awaited."""

import os
import signal
from unittest.mock import Mock

import pytest

from ciuic.agent.command.ranks.causes import CODE_WAIT_S, UNSAVED, Ending, settle, wrapped_code
from ciuic.agent.command.ranks.discovery import Program, find_ranks
from ciuic.agent.command.ranks.open_files import WriteWatch
from ciuic.agent.command.ranks.output_progress import OutputProgress
from ciuic.agent.command.ranks.save_plan import UNPROMISED_S, Saver, plan_save
from ciuic.agent.command.ranks.transcript import Blame, Transcript
from ciuic.agent.workers.worker import new_worker
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat, decode, encode
from ciuic.states import AgentPhase, Phase, Source
from ciuic.system.process_tree import Process

pytestmark = pytest.mark.quick


def settled(*endings, now=CODE_WAIT_S + 1, saving=False):
    found = settle(endings, now, failed=False, saving=saving, killed=False)
    return [(item.pid, item.code, item.ordered) for item in found]


def test_a_rank_without_a_code_holds_back_its_victims_and_then_is_the_cause():
    endings = Ending(pid=1, at=0, code=-15), Ending(pid=2, at=0, code=None), Ending(pid=3, at=0.1, code=1)
    assert settled(*endings, now=0.2) == []
    assert settled(*endings) == [(2, -9, False), (1, -15, True), (3, 1, False)]


def test_a_killed_rank_is_the_cause_unless_another_failed_before_it():
    victim, killed = Ending(pid=1, at=0, code=1), Ending(pid=2, at=0, code=-9)
    assert settled(victim, killed) == settled(killed, victim) == [(2, -9, False), (1, 1, False)]
    assert settled(victim, Ending(pid=2, at=0.1, code=-9)) == [(1, 1, False), (2, -9, True)]


@pytest.mark.parametrize("harmless", [{"hooked": False}, {"finished": True}, {"auxiliary": True}])
def test_not_every_silent_exit_is_a_crash(harmless):
    assert settled(Ending(pid=1, at=0, code=None, **harmless)) == [(1, 0, False)]


def test_exits_during_a_save():
    endings = Ending(pid=1, at=0, code=0, signalled=True), Ending(pid=2, at=1, code=-15, signalled=True)
    assert settled(*endings, saving=True) == [(1, 75, False), (2, UNSAVED, False)]


def test_a_wrapper_does_not_hide_the_code_of_its_rank():
    pairs = [(0, 1), (137, -9), (0, 75), (3, 1), (0, -15), (0, None)]
    assert [wrapped_code(*pair) for pair in pairs] == [1, -9, 75, 3, 0, 0]


def test_lines_go_to_their_rank_and_launchers_reports_to_nobody():
    transcript = Transcript()
    for line in (
        "loading",
        "[rank0]: RuntimeError: Connection reset by peer",
        "1: [rank1]: ValueError: bad batch",
        "[INFO] [launch.py:253:sigkill_handler] Killing subprocess 12",
        "[ERROR] [launch.py:259:sigkill_handler] ['python', 'train.py'] exits with return code = -11",
        "run.sh: line 3:    77 Segmentation fault      (core dumped) python other.py",
    ):
        transcript.add(line)
    assert transcript.lines_of(1) == ("loading", "1: [rank1]: ValueError: bad batch")
    assert (transcript.blame, transcript.codes) == (Blame(code=-11), {77: -signal.SIGSEGV})


def test_ranks_are_the_innermost_numbered_python_processes():
    step = {"SLURM_STEP_ID": "1", "SLURM_PROCID": "1"}
    rank = step | {"RANK": "5", "LOCAL_RANK": "1", "WORLD_SIZE": "8"}
    tree = {
        2: (1, Program(environment=step, shell=True)),
        3: (2, Program(environment=step, python=True, launcher="torchrun")),
        4: (3, Program(environment=rank, shell=True)),
        5: (4, Program(environment=rank, python=True)),
        6: (5, Program(environment=rank, python=True)),  # a data loader worker
    }

    def found(last):
        table = {pid: Process(pid=pid, parent=parent) for pid, (parent, _) in tree.items() if pid <= last}
        return [
            (one.process.pid, one.rank) for one in find_ranks(table, {pid: tree[pid][1] for pid in table}, {})
        ]

    assert (found(3), found(6)) == ([], [(5, 5)])


def test_only_a_rank_that_promised_to_exit_is_awaited_without_limit():
    def over(*, peer_unsaved=False, **saver):
        savers = [
            Saver(pid=1, listens=True, signalled_s=UNPROMISED_S + 1, **saver),
            Saver(pid=2, listens=False),
        ]
        return plan_save(savers, failed=False, peer_unsaved=peer_unsaved).over

    assert (over(promised=True), over(), over(promised=True, peer_unsaved=True)) == (False, True, True)


@pytest.mark.parametrize(
    ("name", "data", "writing"),
    [
        ("ckpt.pt", b"", True),
        ("x", b"PK\3\4\0", True),
        ("progress", b"12\n", False),
        ("model.log", b"a", False),
    ],
)
def test_an_open_log_is_no_checkpoint(tmp_path, name, data, writing):
    with (tmp_path / name).open("wb", buffering=0) as file:
        file.write(data)
        assert WriteWatch().writing([Process(pid=os.getpid())], 0.0) is writing


def test_a_bar_counts_before_its_line_ends(tmp_path):
    worker = new_worker(tmp_path / "page", None, rank=0, local_rank=0, now=0.0)
    worker.source, progress = Source.ACTIVITY, OutputProgress("", 0.0)
    progress.feed(0, b"\r 10%|#   | 1/10 [00:01<00:09,  1.00it/s]\r 20%|##  | 2/10 [00:02<00:08,  1.00it/s]")
    progress.assign([worker], 1.0)
    worker.page.close()
    assert (worker.position.source, worker.position.step) == (Source.LOG, 2)


@pytest.mark.parametrize("late", [b"\n", b"\r 40%|##  | 4/10 [00:03<00:08,  1.00it/s]"])
def test_a_bar_does_not_replace_the_last_step_that_the_ranks_reported(tmp_path, late):
    def watched(source, step):
        worker = new_worker(tmp_path / source.value, None, rank=0, local_rank=0, now=0.0)
        worker.page.mark(step=step, phase=Phase.DATA)
        worker.source, worker.reading = source, worker.page.read()
        worker.page.close()
        return worker

    rank, command = watched(Source.FRAMEWORK, 9), watched(Source.PROCESS, 0)
    progress = OutputProgress("", 0.0, Mock(watched=True))
    progress.feed(0, b"\r 30%|#   | 3/10 [00:01<00:09,  1.00it/s]")
    progress.assign([rank], 1.0)
    progress.feed(0, b"\r 40%|#   | 4/10 [00:02<00:09,  1.00it/s]")
    progress.assign([command], 2.0)
    progress.feed(0, late)
    if late.strip():
        progress._forget()
    progress.assign([command], 3.0)
    assert command.position.step == 0


@pytest.mark.parametrize(("source", "step"), [(Source.PROCESS, 0), (Source.ACTIVITY, 1)])
def test_after_a_framework_a_bar_counts_only_for_another_training(tmp_path, source, step):
    rank, later = (new_worker(tmp_path / name, None, rank=0, local_rank=0, now=0.0) for name in "ab")
    rank.page.mark(step=60, phase=Phase.DATA)
    rank.source, rank.reading, later.source = Source.FRAMEWORK, rank.page.read(), source
    progress = OutputProgress("", 0.0)
    progress.assign([rank], 1.0)
    progress.assign([later], 2.0)
    progress.feed(0, b"\r100%|####| 1/1 [00:01<00:00,  1.00it/s]\n")
    progress.assign([later], 3.0)
    rank.page.close()
    later.page.close()
    assert later.position.step == step


def test_32_stopped_ranks_fit_a_heartbeat():
    workers = tuple(
        WorkerHeartbeat(
            rank=10_000 + local, local_rank=local, pid=4_000_000, step=1_000_000, phase=Phase.OPTIMIZER, loss=1 / 3,
            tokens=10**13, idle_s=1234.567, os_state="T", source=Source.FRAMEWORK, stopped_s=1234.567,
            stopped_process="pt_data_worker (pid 4000001)",
        )
        for local in range(32)
    )  # fmt: skip
    beat = Heartbeat(
        node="n" * 40, attempt=1, generation=1, sequence=1, phase=AgentPhase.RUNNING, workers=workers
    )
    assert [worker.stopped_s for worker in decode(encode(beat)).workers] == [
        pytest.approx(1234.567, abs=1)
    ] * 32
