"""Warm restarts through the supervisor, and each doubt that makes one cold."""

import os
import signal
import sys
from pathlib import Path

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import read_control
from ciuic.messages import code_of
from ciuic.system.process_tree import ancestors, current, descendants, read_process, read_table
from ciuic_hook.shared.warm_protocol import KEEPER, TEMPLATE
from tests.end_to_end.conftest import beats
from tests.end_to_end.test_unchanged import start, training
from tests.ports import free_ports
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(300)]
PROGRAM = Path(__file__).parents[1] / "programs" / "warm_loop.py"
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=2")
DIRECT = ("--set=job.ranks_per_node=2",)


class Job:
    def __init__(self, harness, folder, *options, command=(*TORCHRUN, "train.py"), **lines):
        self.folder, self.generation, self.seen = folder, 1, []
        text = PROGRAM.read_text()
        for place, line in lines.items():
            text = text.replace(f"# {place.upper().replace('_', ' ')}", line)
        (folder / "train.py").write_text(text)
        self.run = start(harness, folder, "--set=supervisor.backoff_s=0", *options, command=command)

    def rank(self, number=1):
        """Once the newest generation trains."""
        training(self.run, self.generation, past=12)
        if self.generation > 1:
            self.wait(lambda: self.run.history().newest.newest.recovered)

        def found():
            workers = [worker for beat in beats(self.run.directory) for worker in beat.workers]
            return next((item.pid for item in workers if item.rank == number and not item.stand_in), None)

        pid, table = self.wait(found), read_table()
        self.seen += descendants(table, [beat.pid for beat in beats(self.run.directory)])
        return table[pid]

    def wait(self, condition):
        return wait_for(condition, 120, self.run.describe)

    def restart(self, victim=None, number=signal.SIGKILL, generations=1):
        """The generation that has recovered from this fault."""
        os.kill((victim or self.rank()).pid, number)
        self.generation += generations
        self.rank(0)
        return self.run.history().newest.newest

    def finish(self, left=()):
        """`left`: the names of the processes that the completed program leaves running."""

        def alive():
            return {item.pid: item for item in self.seen if (now := current(item)) and now.alive}.values()

        (self.folder / "finish").touch()
        self.run.wait_for_end()
        self.wait(lambda: [item.name for item in alive()] == list(left))
        for item in alive():
            os.kill(item.pid, signal.SIGKILL)


def launchers(rank):
    return [(process.pid, process.started) for process in ancestors(read_table(), rank.pid)]


def helper(rank, name):
    table = read_table()
    return next(
        item for item in (table[rank.parent], *descendants(table, [rank.parent])) if item.name == name
    )


def test_ranks_restart_below_the_same_launcher_until_a_file_is_touched(harness, tmp_path):
    loader = "import subprocess; child = subprocess.Popen(['sleep', '999'], start_new_session=True)"
    job = Job(harness, tmp_path, after_imports=loader)
    first = job.rank()
    above, (child,) = launchers(first), descendants(read_table(), [first.pid])
    for _ in range(2):
        assert job.restart().warm
        assert launchers(job.rank()) == above
    assert current(child) is None
    assert "warm restart: only the ranks started again" in harness.ciuic("status", job.run.id).stdout
    assert [(item.cause, tuple(item.suspects)) for item in job.run.events(ev.Judged)] == [
        ("signal", (1,))
    ] * 2

    (tmp_path / "train.py").touch()  # no edit, which would stop the run
    assert not job.restart().warm
    assert job.run.status()["resumed"]["cold"].endswith("train.py has changed since the program started")
    assert job.restart().warm
    job.finish(left=["sleep"] * 2)
    said = [item.text["en"] for item in job.run.events(ev.AlertQueued)]
    assert any("warm restart" in text for text in said)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "command"),
    [
        (DIRECT, (sys.executable, "train.py")),
        (("--nodes=2",), (sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=1", "train.py")),
        ((), ("bash", "-c", f"{' '.join(TORCHRUN)} train.py; {sys.executable} after.py")),
    ],
    ids=["no launcher", "two nodes", "shell"],
)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_every_way_of_launching_restarts_warm(harness, tmp_path, options, command, number):
    (tmp_path / "after.py").write_text("import os; open('after', 'w').write(os.environ['CIUIC_GENERATION'])")
    job = Job(harness, tmp_path, *options, command=command)
    above = launchers(job.rank())
    restarted = job.restart(number=number)
    assert (restarted.warm, restarted.cold) == (True, "")
    assert launchers(job.rank()) == above
    assert tuple(job.run.history().newest.generations[0].failure.suspects) == (1,)
    job.finish()
    assert command[0] != "bash" or (tmp_path / "after").read_text() == "2"


@pytest.mark.slow
@pytest.mark.parametrize("options", [DIRECT, ()], ids=["no launcher", "torchrun"])
def test_a_pause_after_a_warm_restart_saves_and_leaves_no_process(harness, tmp_path, options):
    job = Job(
        harness, tmp_path, *options, command=(*((sys.executable,) if options else TORCHRUN), "train.py")
    )
    assert job.restart().warm
    harness.ciuic("pause", job.run.id)
    job.run.wait_for_end("paused")
    status = job.run.status()
    assert status["newest_checkpoint"]["step"] == status["step"]
    job.wait(lambda: not [item for item in job.seen if (now := current(item)) and now.alive])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "code"), [(TEMPLATE, "warm.template_gone"), (KEEPER, "warm.launcher_gone")]
)
def test_one_lost_helper_makes_the_restart_cold_on_every_node(harness, tmp_path, victim, code):
    command = (sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=1", "train.py")
    job = Job(harness, tmp_path, "--nodes=2", command=command)
    rank, above = job.rank(), launchers(job.rank(0))
    if victim == TEMPLATE:
        os.kill(helper(rank, TEMPLATE).pid, signal.SIGKILL)
    restarted = job.restart(rank if victim == TEMPLATE else helper(rank, KEEPER))
    assert (restarted.warm, restarted.cold.code) == (False, code)
    assert launchers(job.rank(0))[:2] != above[:2]
    job.finish()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["raise RuntimeError('forked')", "time.sleep(999)"], ids=["crash", "hang"])
def test_a_failed_warm_start_is_followed_by_a_cold_one_and_does_not_count(harness, tmp_path, fault):
    """`os.getpid` would park the copy before it returns."""
    lines = (
        f"from posix import getpid\npid = getpid()\nopen('parked', 'w').close()\nif pid != getpid(): {fault}"
    )
    job = Job(harness, tmp_path, "--set=supervisor.max_failures=2", after_imports=lines)
    restarted = job.restart(generations=2)
    assert restarted.cold.code == "warm.failed"
    assert [item.failed_warm_start for item in job.run.history().newest.generations] == [False, True, False]
    job.finish()


@pytest.mark.slow
def test_a_thread_of_a_library_makes_the_restart_cold(harness, tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "library.py").write_text(
        "import threading; threading.Thread(target=threading.Event().wait, name='poller', daemon=True).start()"
    )
    path = f'--set=job.environment.PYTHONPATH="{tmp_path}/site-packages"'
    job = Job(harness, tmp_path, path, after_imports="import library")
    assert "threads were started while the program imported its modules (poller)" in job.restart().cold
    job.finish()


@pytest.mark.slow
def test_other_arguments_make_the_restart_cold(harness, tmp_path):
    job = Job(harness, tmp_path, '--set=checkpoint.resume_args=["--resume"]')
    assert job.restart().cold.code == "warm.arguments"
    assert job.restart().warm
    job.finish()


@pytest.mark.slow
def test_without_the_setting_a_rank_is_its_launchers_child(harness, tmp_path):
    job = Job(harness, tmp_path, "--set=job.warm=false")
    assert read_process(job.rank().parent).name != KEEPER
    restarted = job.restart()
    assert (restarted.warm, restarted.cold) == (False, "")
    job.finish()


@pytest.mark.slow
def test_a_script_that_ends_while_its_ranks_are_parked_has_not_finished(harness, tmp_path):
    job = Job(harness, tmp_path, command=("bash", "-c", f"{' '.join(TORCHRUN)} train.py; echo done"))
    rank, supervisor = job.rank(), harness.supervisor_pids()[0]
    _, launcher, shell, *_ = ancestors(read_table(), rank.pid)
    os.kill(rank.pid, signal.SIGKILL)
    wait_for(lambda: read_control(job.run.directory).generation == 2, 60, every_s=0.001)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        job.wait(lambda: any(beat.parked and beat.ready_for == 2 for beat in beats(job.run.directory)))
        os.kill(launcher.pid, signal.SIGTERM)
        job.wait(lambda: current(shell) is None)
    finally:
        os.kill(supervisor, signal.SIGCONT)
    job.generation = 3
    job.rank()
    assert [item.failed_warm_start for item in job.run.history().newest.generations] == [False, True, False]
    job.finish()


@pytest.mark.slow
def test_the_loader_worker_of_a_single_rank_is_ended_and_is_not_taken_for_a_rank(harness, tmp_path):
    loader = "import multiprocessing as m; m.get_context('fork').Process(target=time.sleep, args=(999,), daemon=True).start()"
    command = (*TORCHRUN[:-1], "--nproc_per_node=1", "train.py")
    job = Job(harness, tmp_path, "--set=supervisor.tick_s=2", command=command, after_imports=loader)
    for _ in range(3):
        job.wait(lambda: job.rank(0).age_s > 2)
        assert job.restart(job.rank(0)).warm
    job.finish()


@pytest.mark.slow
def test_a_program_that_resumes_by_itself_is_warm_only_below_a_launcher_alone(harness, tmp_path):
    deepspeed = [
        str(Path(sys.executable).with_name("deepspeed")),
        "--num_accelerators=2",
        "--master_addr=127.0.0.1",
    ]
    options = ("--set=checkpoint.resume=self", "--set=job.environment.DS_ACCELERATOR=cpu")
    for folder, shell in ((tmp_path / "direct", False), (tmp_path / "shell", True)):
        folder.mkdir()
        command = [*deepspeed, f"--master_port={free_ports(1)[0]}", "train.py"]
        job = Job(
            harness,
            folder,
            *options,
            command=("bash", "-c", f"{' '.join(command)}; true") if shell else command,
        )
        assert code_of(job.restart().cold) == ("warm.scripted" if shell else "")
        job.finish()
