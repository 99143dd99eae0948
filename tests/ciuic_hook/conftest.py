"""A job with the hook and without an agent: the tests read records and pages themselves."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from ciuic.agent.command.progress_module import install_hook, with_hook
from ciuic_hook.shared.record import read_records
from ciuic_progress import ProgressRecord
from tests.cleanup import processes_with
from tests.waiting import wait_for

PROGRAMS = Path(__file__).parents[1] / "programs" / "hooked"


class HookedJob:
    def __init__(self, folder, hook):
        self.folder, self.hook, self.ranks = folder, hook, folder / "ranks"
        self.ranks.mkdir()
        self.started = []

    def environment(self, **variables):
        kept = {name: value for name, value in os.environ.items() if name in {"HOME", "PATH", "TMPDIR"}}
        ours = {
            "CIUIC_RANKS": str(self.ranks),
            "CIUIC_NODE": "n",
            "OMP_NUM_THREADS": "1",
            "DS_ACCELERATOR": "cpu",
        }
        return with_hook(self.hook, {**kept, **ours, **variables})

    def write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
        return str(path)

    def program(self, name):
        return str(PROGRAMS / name)

    def run(self, *command, **variables):
        environment = self.environment(**variables)
        return subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False
        )

    def python(self, text, **variables):
        return self.run(sys.executable, self.write("main.py", text), **variables)

    def start(self, *command, **variables):
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=self.environment(**variables), stdout=log, stderr=log
            )
        self.started.append(process)
        return process

    def log(self):
        return (self.folder / "log").read_text()

    def until(self, condition):
        """Waits while the process that was started last lives."""

        def check():
            ended = self.started[-1].poll() is not None
            found = condition()
            assert found or not ended, self.log()
            return found

        return wait_for(check, 280, self.log)

    def records(self):
        return read_records(str(self.ranks), "n")

    def page(self, record):
        with contextlib.closing(ProgressRecord(Path(record.page))) as page:
            return page.read()

    def end(self):
        if not self.started:
            return
        for pid in processes_with(f"CIUIC_RANKS={self.ranks}"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self.started:
            process.wait()


@pytest.fixture(scope="session")
def hook_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hook")
    install_hook(folder)
    return folder


@pytest.fixture
def job(tmp_path, hook_folder):
    job = HookedJob(tmp_path, hook_folder)
    yield job
    job.end()
