"""Which processes register as ranks, and what they leave when they end. Launchers are imitated here."""

import gzip
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.agent.diagnostics.stacks import by_faulthandler
from ciuic.formats.protocol.evidence import STACKS
from ciuic_hook.shared.record import Source
from ciuic_progress import Phase, ProgressRecord

TORCHRUN = """
import os, subprocess, sys
given = {"TORCHELASTIC_RESTART_COUNT": "0", "WORLD_SIZE": "4"}
children = [
    subprocess.Popen([sys.executable, *sys.argv[1:]], env={**os.environ, **given, "RANK": str(2 + i), "LOCAL_RANK": str(i)})
    for i in range(2)
]
sys.exit(any([child.wait() for child in children]))
"""
RANK = {"TORCHELASTIC_RESTART_COUNT": "0", "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
TASK = {"SLURM_PROCID": "3", "SLURM_LOCALID": "1", "SLURM_STEP_NUM_TASKS": "4"}
REPORT = """
from ciuic_progress import Phase, page_from_environment
page_from_environment().mark(step=5, phase=Phase.FORWARD)
"""


def torchrun(job, text, **variables):
    return job.run(sys.executable, job.write("torchrun", TORCHRUN), job.write("train.py", text), **variables)


def srun(job, *arguments, **variables):
    """Under a parent with the name of Slurm's step daemon."""
    daemon = shutil.copy("/bin/sh", job.folder / "slurmstepd")
    return job.run(daemon, "-c", '"$@"; exit', "sh", sys.executable, *arguments, **(TASK | variables))


def numbers(job):
    return [(record.rank, record.local_rank, record.world_size) for record in job.records()]


def agent_page(job):
    ProgressRecord.create(job.ranks / "n-0", rank=0).close()
    return {"CIUIC_PAGE": str(job.ranks / "n-0"), "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_new_python_of_multiprocessing_is_recognized(method):
    program = (
        "import multiprocessing as m; from ciuic_hook.shared.process_role import is_multiprocessing_child as asked; "
        f"pool = m.get_context({method!r}).Pool(1); print(asked(), pool.apply(asked)); pool.terminate()"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False True\n"


def test_the_children_of_a_launcher_register_but_not_their_helpers(job):
    done = torchrun(
        job,
        """
        import multiprocessing, os, subprocess, sys
        if __name__ == "__main__":
            subprocess.run([sys.executable, "-c", "1 / 0"])
            for method in ("fork", "spawn", "forkserver"):
                worker = multiprocessing.get_context(method).Process(target=sys.exit, args=(9,))
                worker.start(), worker.join()
            if os.fork() == 0:
                sys.exit(8)
            os.wait()
        """,
    )
    assert "ciuic" not in done.stderr.replace("ciuic_hook", "")
    assert numbers(job) == [(2, 0, 4), (3, 1, 4)]
    assert [(record.exit_code, job.page(record).exception) for record in job.records()] == [(0, None)] * 2


@pytest.mark.parametrize(
    ("text", "code"),
    [("raise SystemExit(3)", 3), ("raise SystemExit('why')", 1), ("import os; os._exit(5)", 5), ("pass", 0)],
)
def test_a_rank_records_its_exit_code_without_a_hooked_parent(job, text, code):
    assert job.python(text, **RANK).returncode == code
    assert [record.exit_code for record in job.records()] == [code]


def test_a_hooked_parent_records_the_signal(job):
    torchrun(job, "import os; os.kill(os.getpid(), 9)")
    assert [record.exit_code for record in job.records()] == [-signal.SIGKILL] * 2


@pytest.mark.parametrize("before", ["", "import sys; sys.excepthook = lambda *_: None"])
def test_a_rank_that_dies_in_its_imports_leaves_its_error(job, before):
    job.python(f"{before}\nimport no_such_module", **RANK)
    (record,) = job.records()
    assert record.exit_code == 1
    assert job.page(record).exception == {
        "type": "ModuleNotFoundError",
        "text": "No module named 'no_such_module'",
    }


def test_so_does_the_single_process_of_accelerate(job):
    launcher = job.write(
        "accelerate", "import subprocess, sys; subprocess.run([sys.executable, sys.argv[1]], check=True)"
    )
    job.run(sys.executable, launcher, job.write("train.py", "import no_such_module"))
    assert [job.page(record).exception["type"] for record in job.records()] == ["ModuleNotFoundError"]


def test_the_thread_that_follows_an_exception_runs_before_the_program_can_exit(job):
    """Before Python 3.11.6, a thread that first runs after the interpreter has ended crashes the process."""
    program = """
        import _thread, sys
        def excepthook(*error, hook=sys.excepthook):
            hook(*error)
            print(_thread._count())
        sys.excepthook = excepthook
        sys.setswitchinterval(1000)  # another thread runs only while this one waits
        raise ValueError
    """
    done = job.python(program, **RANK)
    assert (done.returncode, done.stdout) == (1, "1\n"), done.stderr


def test_an_exit_handler_that_uploads_a_file_is_not_cut_off(job):
    """Each of the hook's waits ends when the handler has sent another part."""
    job.write("checkpoint", "x" * (4 << 20))
    program = """
        import atexit, socket, threading, time
        near, far = socket.socketpair()
        asked, sent = threading.Semaphore(0), threading.Semaphore(0)
        time.sleep = lambda _: (asked.release(), sent.acquire())
        def upload():
            with open("checkpoint", "rb") as file:
                while asked.acquire() and (part := file.read(1 << 20)):
                    for at in range(0, len(part), 4096):
                        far.recv(near.send(part[at : at + 4096]))
                    sent.release()
            print("uploaded")
        atexit.register(upload)
        raise ValueError
    """
    done = job.python(program, **RANK)
    assert (done.returncode, done.stdout) == (1, "uploaded\n"), done.stderr


ENDS = """
import atexit, gc, os
gc.disable()
def count(phase, facts, write=os.write, frozen=gc.get_freeze_count):
    write(1, b"searches\\n" * (phase == "start" and facts["generation"] == 2 and not frozen()))
gc.callbacks.append(count)
class Log:
    def __del__(self):
        self.write(1, b"finalized")
def lines():
    try:
        yield
    finally:
        os.write(1, b"finalized")
log = open("log", "w")
log.write("written ")
atexit.register(log.write, "at exit")
atexit.register(gc.enable)
"""


def test_the_exit_after_an_exception_skips_the_search_for_cycles_and_flushes_files(job):
    done = job.python(ENDS + "raise ValueError('x')", **RANK)
    assert (done.returncode, done.stdout, done.stderr.splitlines()[-1]) == (1, "", "ValueError: x")
    assert [record.exit_code for record in job.records()] == [1]
    assert job.log() == "written at exit"


@pytest.mark.parametrize(
    "end", ["", "raise SystemExit(1)", "import threading; threading.Thread(target=int, args='x').start()"]
)
def test_any_other_exit_is_unchanged(job, end):
    assert "searches" in job.python(ENDS + end, **RANK).stdout


@pytest.mark.parametrize("line", ["kept = Log(); kept.write = os.write", "next(kept := lines())"])
def test_the_programs_finalizers_run_after_an_exception(job, line):
    program = f"{ENDS}{line}\ngc.callbacks.clear()\nraise ValueError"  # the callback keeps the globals alive
    assert job.python(program, **RANK).stdout == "finalized"


def test_a_compressed_file_is_completed_after_an_exception(job):
    job.python("import gzip; kept = gzip.open('log.gz', 'wb'); kept.write(b'x'); raise ValueError", **RANK)
    assert gzip.decompress((job.folder / "log.gz").read_bytes()) == b"x"


def test_a_failing_helper_command_of_a_script_is_no_rank(job):
    job.run("bash", "-c", f"{sys.executable} -c 'import no_such_module' || true", **agent_page(job))
    assert not job.records()


def test_a_task_of_srun_is_a_rank(job):
    srun(job, job.write("train.py", "pass"))
    assert numbers(job) == [(3, 1, 4)]


@pytest.mark.parametrize("name", ["torchrun", "unknown_launcher.py"])
def test_a_launcher_under_srun_is_none(job, name):
    srun(job, job.write(name, TORCHRUN), job.write("train.py", "pass"))
    assert numbers(job) == [(2, 0, 4), (3, 1, 4)]


@pytest.mark.parametrize("under_srun", [False, True])
def test_a_first_rank_that_starts_the_others_stays_a_rank(job, under_srun):
    script = job.write(
        "train.py",
        REPORT
        + """
import os, subprocess, sys
if "LOCAL_RANK" not in os.environ:
    subprocess.run([sys.executable, __file__], env={**os.environ, "LOCAL_RANK": "1", "WORLD_SIZE": "2"})
""",
    )
    if under_srun:
        srun(job, script, SLURM_PROCID="0", SLURM_LOCALID="0", SLURM_STEP_NUM_TASKS="1")
    else:
        job.run(sys.executable, script)
    assert [(record.rank, job.page(record).step) for record in job.records()] == [(0, 5), (1, 5)]


def test_under_a_launcher_each_rank_reports_on_its_own_page(job):
    torchrun(job, REPORT, **agent_page(job))
    assert [(record.source, Path(record.page).name) for record in job.records()] == [
        (Source.PROGRAM, f"n-p{record.pid}") for record in job.records()
    ]
    assert [(page.rank, page.step) for page in map(job.page, job.records())] == [(2, 5), (3, 5)]
    assert ProgressRecord(job.ranks / "n-0").read().phase is Phase.UNKNOWN


def test_behind_a_plain_wrapper_a_rank_keeps_the_agents_page(job):
    job.run("bash", "-c", f"{sys.executable} {job.write('train.py', REPORT)}; true", **agent_page(job))
    assert [(record.page, job.page(record).step) for record in job.records()] == [(str(job.ranks / "n-0"), 5)]


def test_a_helper_that_runs_the_script_again_leaves_the_page_alone(job):
    job.python(
        """
        import multiprocessing
        from ciuic_progress import Phase, page_from_environment
        page = page_from_environment()
        if __name__ == "__main__":
            page.mark(step=5, phase=Phase.FORWARD)
            worker = multiprocessing.get_context("spawn").Process(target=int)
            worker.start(), worker.join()
        """
    )
    assert [job.page(record).phase for record in job.records()] == [Phase.FORWARD]


def test_a_rank_that_replaces_itself_keeps_its_page(job):
    job.python(
        f"{REPORT}import os, sys; os.execv(sys.executable, [sys.executable, '-c', 'raise SystemExit(3)'])",
        **RANK,
    )
    assert [(job.page(record).step, record.exit_code) for record in job.records()] == [(5, 3)]


def test_a_rank_writes_its_stacks_on_request(job):
    text = "import pathlib, signal\ndef stuck():\n    pathlib.Path('here').touch()\n    while True: signal.pause()\nstuck()"
    process = job.start(sys.executable, job.write("train.py", text), **RANK)
    job.until((job.folder / "here").exists)
    (record,) = job.records()
    threads = by_faulthandler(process.pid, Path(record.page + STACKS), seconds=60)
    assert "stuck" in [frame.name for frame in threads[0].frames]


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_a_rank_lets_the_agent_attach(job):
    variables = [f"-E{name}={value}" for name, value in RANK.items()]
    done = job.run("strace", "-e", "trace=prctl", *variables, sys.executable, "-c", "pass")
    assert f"prctl(PR_SET_PTRACER, {os.getpid()}" in done.stderr


@pytest.mark.parametrize("leave", ["sys.exit(75)", "os._exit(75)"])
def test_a_rank_that_exits_during_a_save_stops_its_launcher_first(job, leave):
    """The launcher would otherwise terminate the ranks that are still writing."""
    (job.ranks / "n-saving").touch()
    rank = job.write("train.py", f"import os, sys; {leave}")
    launcher = job.start(sys.executable, job.write("torchrun", TORCHRUN), rank)
    assert os.waitid(os.P_PID, launcher.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT).si_code == os.CLD_STOPPED
