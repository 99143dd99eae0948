"""A keeper and a template, with the test in the agent's place. A stand-in for torch keeps each start short."""

import json
import os
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from ciuic.agent.command.progress_module import install_hook
from ciuic.agent.command.warm_restart import _message, order
from ciuic.system import files
from ciuic.system.process_tree import current, descendants, read_table
from ciuic_hook.shared import warm_protocol
from ciuic_hook.shared.process_role import restart_path
from ciuic_hook.shared.record import read_records
from ciuic_hook.shared.saves.ledger import EntryReader, described_program
from ciuic_hook.shared.training.retry import Retry
from ciuic_hook.warm import pids
from tests.ciuic_hook.conftest import HookedJob
from tests.waiting import wait_for

TORCH = """
import types
cuda = types.SimpleNamespace()
register = types.SimpleNamespace(register_module_parameter_registration_hook=id)
nn = types.SimpleNamespace(modules=types.SimpleNamespace(module=register))
"""
TRAINS = """
import ciuic_progress, json, os, time
ciuic_progress.page_from_environment()
print("trains", json.dumps([os.getpid(), os.getppid(), globals().get("seen")]), flush=True)
while True:
    time.sleep(0.01)
"""


class Rank(HookedJob):
    python_path = sys.executable
    real_torch = False

    def begin(self, text, libraries="", **variables):
        if not self.real_torch:
            self.write("site-packages/torch.py", TORCH)
        self.write("site-packages/library.py", libraries)
        self.generation = 1
        variables |= {
            "CIUIC_GENERATION": "1",
            warm_protocol.VARIABLE: warm_protocol.ANY,
            "CIUIC_ATTEMPT": "1",
        }
        environment = self.environment(PYTHONPATH=str(self.folder / "site-packages"), **variables)
        with (self.folder / "log").open("a") as log:
            self.keeper = subprocess.Popen(
                [self.python_path, self.write("main.py", text + TRAINS)],
                cwd=self.folder,
                env=environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.started.append(self.keeper)

    def lines(self, word):
        return [line.partition(" ")[2] for line in self.log().splitlines() if line.startswith(word)]

    def trains(self):
        """Pid, parent and what the program has seen in this generation."""
        self.until(lambda: len(self.lines("trains")) >= self.generation)
        return json.loads(self.lines("trains")[-1])

    def hold(self):
        self.trains()
        self.generation += 1
        order(self.hook, [self.keeper.pid], warm_protocol.HOLD, self.generation)
        path = Path(warm_protocol.reply_path(str(self.hook), self.keeper.pid))
        self.until(lambda: path.exists() and json.loads(path.read_text())["generation"] == self.generation)
        self.until(lambda: self.record.exit_code is not None)
        return json.loads(path.read_text())["cold"]

    def restart(self):
        assert not self.hold()
        self.directory = self.folder / f"ranks-{self.generation}"
        self.directory.mkdir()
        variables = f"CIUIC_GENERATION={self.generation}\0CIUIC_RANKS={self.directory}"
        files.replace_file(Path(restart_path(str(self.hook), "n")), variables.encode())
        order(self.hook, [self.keeper.pid], warm_protocol.START, self.generation)
        return self.trains()

    @property
    def record(self):
        (record,) = read_records(str(getattr(self, "directory", self.ranks)), "n")
        return record


@pytest.fixture
def rank(tmp_path):
    install_hook(tmp_path / "hook")
    job = Rank(tmp_path, tmp_path / "hook")
    yield job
    job.end()


@pytest.mark.parametrize(
    "line",
    [
        "seen = open('state').read()",
        "import pathlib; seen = pathlib.Path('state').read_text()",
        "import os; seen = 'new' if os.path.exists('saved') else 'old'",
        "import os; seen = 'new' if os.access('saved', os.R_OK) else 'old'",
        "import glob; seen = 'new' if glob.glob('sav*') else 'old'",
        "import subprocess; seen = subprocess.check_output(['cat', 'state'], text=True)",
        "import os; seen = {'1': 'old'}.get(os.environ['CIUIC_GENERATION'], 'new')",
        "import own; seen = own.seen",
        "import library; seen = library.read()",
        "import logging; logging.basicConfig(filename='own.log'); logging.error('x'); seen = open('state').read()",
        "import multiprocessing; multiprocessing.Lock().acquire(); seen = open('state').read()",
        "import threading, time; threading.Thread(target=time.sleep, args=(99,)).start(); seen = open('state').read()",
    ],
)
def test_imports_run_once_and_everything_that_may_change_is_seen_anew(rank, line):
    rank.write("state", "old")
    rank.write("own.py", "seen = open('state').read()")
    library = "print('imported', open('state').read()); read = lambda: open('state').read()"
    rank.begin(f"import torch, library\n{line}", library)
    first = rank.trains()
    rank.write("state", "new")
    rank.write("saved", "")
    second, third = rank.restart(), rank.restart()
    assert [first[2], second[2], third[2]] == ["old", "new", "new"]
    assert len({first[0], second[0], third[0], rank.keeper.pid}) == 4
    assert {first[1], third[1]} == {os.getpid()}
    assert (rank.record.pid, rank.record.keeper) == (third[0], rank.keeper.pid)
    assert rank.lines("imported") == ["old"]


@pytest.mark.parametrize("changed", ["main.py", "site-packages/library.py", "settings", "missing", "more.py"])
def test_a_change_in_what_the_template_has_loaded_is_found(rank, changed):
    rank.write("settings", "")
    rank.write("more.py", "")
    early = "import os; open('settings'); os.path.exists('missing'); os.mkdir('out'); dict(os.environ)"
    rank.begin(f"{early}\nimport torch, library\nexec(open('more.py').read())")
    rank.restart()
    rank.write(changed, "# edited")
    code = "warm.changed" if changed.endswith(".py") else "warm.read_early"
    assert rank.hold() == {"code": code, "args": {"path": str(rank.folder / changed)}}


@pytest.mark.parametrize(
    ("program", "library", "code"),
    [
        ("open('own.log', 'w'); import torch", "", "warm.before_torch"),
        ("import os; os.environ['CIUIC_GENERATION']; import torch", "", "warm.before_torch"),
        (
            "import torch, library",
            "import torch, sys; sys.modules['torch.cuda'] = torch.cuda; torch.cuda.is_initialized = lambda: True",
            "warm.cuda",
        ),
        (
            "import torch, library",
            "import _thread, time; _thread.start_new_thread(time.sleep, (99,))",
            "warm.threads",
        ),
        ("import library, torch", "import threading; threading.Timer(99, id).start()", "warm.threads"),
        ("import torch, library", "import socket; kept = socket.socketpair()", "warm.shared"),
        ("import torch, library", "import mmap; kept = mmap.mmap(-1, 10)", "warm.shared"),
        ("import torch, library", "import subprocess; subprocess.Popen(['sleep', '99'])", "warm.children"),
    ],
)
def test_in_doubt_there_is_no_template_and_a_failure_is_passed_on(rank, program, library, code):
    rank.begin(program, library)
    os.kill(rank.trains()[0], signal.SIGSEGV)
    assert rank.keeper.wait(30) == -signal.SIGSEGV
    assert (rank.record.keeper, rank.record.cold["code"]) == (0, code)


@pytest.mark.train
def test_the_threads_of_openblas_are_no_obstacle_when_the_main_thread_is_renamed(rank):
    renames = "import ctypes, numpy; ctypes.CDLL(None).prctl(15, b'pt_main_thread', 0, 0, 0)"
    rank.begin("import torch, library", renames, OMP_NUM_THREADS="2", OPENBLAS_NUM_THREADS="2")
    assert rank.trains()[0] != rank.restart()[0]


@pytest.mark.parametrize("send", [os.kill, os.killpg], ids=["to the keeper", "to the group"])
def test_a_signal_arrives_once(rank, send):
    handler = "lambda number, _: os.write(1, b'signal %d\\n' % number)"
    rank.begin(f"import torch, os, signal\nfor number in (10, 15, 35): signal.signal(number, {handler})")
    rank.restart()
    for count, number in enumerate((10, 15), start=1):
        send(rank.keeper.pid, number)
        rank.until(lambda count=count: len(rank.lines("signal")) >= count)
    os.kill(rank.keeper.pid, 35)  # passed on after any duplicate
    rank.until(lambda: "35" in rank.lines("signal"))
    assert rank.lines("signal") == ["10", "15", "35"]


@pytest.mark.parametrize(("number", "code"), [(10, 0), (10, 75), (15, 3), (15, None), (9, None)])
def test_the_keeper_ends_as_the_rank_does_and_leaves_no_process(rank, number, code):
    handler = "" if code is None else f"signal.signal({number}, lambda *_: sys.exit({code}))"
    rank.begin(f"import torch, signal, sys\n{handler}")
    rank.restart()
    below = descendants(read_table(), [rank.keeper.pid])
    assert {process.name for process in below} > {warm_protocol.TEMPLATE, warm_protocol.WITNESS}
    rank.keeper.send_signal(number)
    assert rank.keeper.wait(30) == (-number if code is None else code)
    wait_for(lambda: not any((now := current(process)) and now.alive for process in below), 30)


@pytest.mark.parametrize("release", ["order", "signal"])
def test_a_failure_is_held_until_the_keeper_is_released(rank, release):
    rank.begin("import torch")
    os.kill(rank.trains()[0], signal.SIGKILL)
    rank.until(lambda: rank.record.exit_code == -signal.SIGKILL)
    if release == "order":
        order(rank.hook, [rank.keeper.pid], warm_protocol.RELEASE)
    else:
        rank.keeper.terminate()
    assert rank.keeper.wait(30) == -signal.SIGKILL


def test_a_program_that_never_trains_fails_at_once_and_one_without_torch_has_no_keeper(rank):
    rank.begin("import torch\nopen('effect', 'w'); raise SystemExit(3)")
    assert rank.keeper.wait(30) == 3
    rank.begin("")
    assert rank.trains()[0] == rank.keeper.pid


def test_a_file_that_was_open_is_read_from_the_same_place(rank):
    rank.write("data", "abc")
    rank.begin(
        "data = open('data', 'rb', 0); data.read(1)\nimport torch\nopen('effect', 'w'); seen = list(data.read())"
    )
    assert rank.trains()[2] == rank.restart()[2] == list(b"bc")


def test_an_editable_install_is_a_library_whose_reads_are_noticed(rank, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    (next(tmp_path.glob("env/lib/*/site-packages")) / "project.pth").write_text(str(tmp_path / "project"))
    rank.write("project/package.py", "open('cache', 'w'); open('VERSION'); print('imported x')")
    rank.write("VERSION", "1")
    rank.python_path = str(tmp_path / "env/bin/python")
    rank.begin("import torch, package")
    rank.restart()
    rank.write("VERSION", "22")
    assert (rank.hold()["code"], rank.lines("imported")) == ("warm.changed", ["x"])


@pytest.mark.train
@pytest.mark.parametrize("python", ["", pytest.param("CIUIC_OLD_PYTHON", marks=pytest.mark.slow)])
@pytest.mark.parametrize("seeded", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_with_the_real_libraries_seeds_are_kept_and_chance_is_not(rank, python, seeded):
    rank.real_torch = True
    rank.python_path = (
        (os.environ.get(python) or pytest.skip(f"{python} is not set")) if python else sys.executable
    )
    seed = "transformers.set_seed(1)" if seeded else ""
    draws = "[random.random(), numpy.random.rand(), torch.nn.Linear(1, 1).weight.item()]"
    imports = "import random, pathlib, numpy, torch, transformers; from transformers import Trainer"
    # With a newer release's cache, the import of transformers 4.37 migrates it and leaves a thread running.
    variables = {"OMP_NUM_THREADS": "2", "HF_HUB_CACHE": str(rank.folder / "hub")}
    rank.begin(f"{imports}\n{seed}\ntorch.nn.Linear(1, 1)\nseen = {draws}", **variables)
    first, second = rank.trains()[2], rank.restart()[2]
    assert [one == other for one, other in zip(first, second, strict=True)] == [seeded] * 3


@pytest.mark.parametrize(
    ("option", "arguments"),
    [
        ("'--resume-from'", ["--resume-from", "{checkpoint}"]),
        ("'-r', '--resume', action='store_true'", ["--resume"]),
        ("'--resume', type=bool, default=False", ["--resume", "true"]),
        ("'--resume', type=int", None),
        ("'--resume_download'", None),
    ],
)
def test_a_parser_before_torch_reports_its_resume_option_and_leaves_the_restart_warm(rank, option, arguments):
    (mailbox := rank.folder / "resume-n").mkdir()
    parse = f"parser = argparse.ArgumentParser(); parser.add_argument({option}); parser.parse_args()"
    rank.begin(f"import argparse\n{parse}\nimport torch")
    rank.restart()
    found = described_program(EntryReader(str(mailbox)).read())
    assert (found and list(found.arguments)) == arguments


KEEPS_PID = [
    ("import os; pid = os.getpid()", "pid"),
    ("from os import getpid; name = f'{getpid()}'", "int(name)"),
    ("import own", "own.pid"),
    ("import psutil; me = psutil.Process()", "me.pid"),
    ("import multiprocessing.util as util; last = util.Finalize(None, id, exitpriority=0)", "last._pid"),
    ("import multiprocessing; pid = multiprocessing.current_process().pid", "pid"),
]


@pytest.mark.parametrize(("line", "pid"), [*KEEPS_PID, ("import library", "library.pid")])
def test_a_pid_that_is_kept_before_torch_stays_valid(rank, line, pid):
    rank.write("own.py", "import os; pid = os.getpid()")
    rank.begin(f"{line}\nimport torch\nseen = {pid}", "import atexit, os; pid = os.getpid()")
    now, _, kept = rank.trains()
    file = line.removeprefix("import ") if ";" not in line else "main"
    assert (kept, rank.record.cold["args"]) == (now, {"what": "os.getpid", "where": f"{file}.py:1"})


@pytest.mark.parametrize(("line", "pid"), KEEPS_PID)
def test_a_pid_that_is_kept_after_torch_is_valid_after_a_warm_restart(rank, line, pid):
    rank.write("own.py", "import os; pid = os.getpid()")
    rank.begin(f"import torch\n{line}\nseen = {pid}")
    now, _, kept = rank.restart()
    assert kept == now


@pytest.mark.parametrize(
    "line",
    [
        "import logging; logging.warning('x'); record = logging.makeLogRecord({})",
        "import tempfile, uuid; tempfile.mktemp(dir='.'); uuid.uuid4()",
        "import psutil; psutil.Process().memory_info()",
        "import library",
        "from os import getpid; import pickle; pickle.loads(pickle.dumps(getpid))",
    ],
)
def test_a_harmless_use_of_the_pid_leaves_the_restart_warm(rank, line):
    rank.begin(f"{line}\nimport torch", "import os; pid = os.getpid()")
    assert rank.trains()[0] != rank.restart()[0]


@pytest.mark.parametrize("number", ["7", "70000"])
def test_a_pid_of_any_size_counts_only_while_it_is_referenced(monkeypatch, number):
    monkeypatch.setattr(pids, "getpid", lambda: int(number))
    watched = pids.Pids(lambda _: "here")
    cycle = [watched()]
    cycle.append(cycle)
    assert (str(cycle[0]), watched.kept()) == (number, "here")
    del cycle
    assert not watched.kept()


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.parametrize(
    "library", ["transformers", "datasets", "accelerate", "lightning", "deepspeed", "trl", "peft"]
)
def test_a_script_that_begins_with_a_real_library_restarts_warm(rank, library):
    if not find_spec(library):
        pytest.skip(f"{library} is not installed")
    rank.real_torch = True
    rank.begin(f"import {library}, logging\nlogging.warning('begins')\nimport torch")
    assert rank.trains()[0] != rank.restart()[0]


NATIVE_THREAD = "c.pthread_create(ctypes.byref(ctypes.c_long()), None, c.pause, None)"


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("threading.Timer(99, id).start()", "threads were started"),
        (f"c = ctypes.CDLL(None); {NATIVE_THREAD}", "threads were started"),
        ("kept = socket.socketpair()", "a connection"),
        ("kept = mmap.mmap(-1, 10)", "a connection"),
        ("subprocess.Popen(['sleep', '99'])", "a process"),
        ("kept = open('lock', 'w'); fcntl.flock(kept, fcntl.LOCK_EX)", "lock was locked"),
    ],
)
def test_a_cold_restart_names_the_library_and_its_line(rank, line, words):
    imports = "import ctypes, fcntl, mmap, socket, subprocess, threading"
    rank.write("site-packages/inner.py", f"{imports}\n{line}\nimport decimal")
    harmless = "subprocess.run('true'); socket.socket().close()"
    rank.begin("import torch, library", f"{imports}\n{harmless}\nimport inner\n{harmless}")
    rank.trains()
    reason = _message(rank.record.cold)
    assert words in reason
    assert reason.endswith("at or after inner.py:2")


def test_a_thread_that_starts_without_an_event_is_not_blamed_on_the_module_imported_before(rank):
    rank.write("site-packages/native.py", "import ctypes; c = ctypes.CDLL(None); c.pthread_create, c.pause")
    rank.begin("import torch, library, decimal", f"import ctypes\nfrom native import c\n{NATIVE_THREAD}")
    rank.trains()
    assert rank.record.cold["where"] == "library.py:2"


@pytest.mark.parametrize("end", ["raise SystemExit", "raise ValueError"])
def test_a_restarted_rank_flushes_the_files_that_it_has_left_open(rank, end):
    program = f"""
import torch, os, ciuic_progress
def cycle(): pass
results = open("results", "w")
results.write("complete")
if os.environ["CIUIC_GENERATION"] == "2":
    ciuic_progress.page_from_environment()
    print("trains", [os.getpid()], flush=True)
    {end}
"""
    rank.begin(program)
    pid = rank.restart()[0]
    wait_for(lambda: not Path(f"/proc/{pid}").exists())
    assert (rank.folder / "results").read_text() == "complete"


def test_a_warm_restart_gets_all_that_is_known_of_earlier_failures():
    assert set(Retry(*[1] * len(Retry._fields)).variables()) <= warm_protocol.CHANGING
