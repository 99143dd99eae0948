"""What the agent can tell of a real process that reports no progress."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from ciuic.agent.workers.activity import ActivityMeter
from tests.waiting import freeze, wait_for

READY = "print(flush=True)\n"
WORK = {
    "a child computes": f"import os\nif not os.fork():\n    {READY}    while True: pass\nos.wait()",
    "slow reads": f"import time\nf = open('/dev/zero', 'rb', 0)\n{READY}while f.read(512): time.sleep(0.02)",
    # The parent of a vfork is in state D until the child executes its program, which waits for the FIFO here.
    "state D": f"import os\nos.mkfifo('f')\n{READY}"
    "os.posix_spawn('/bin/true', ['true'], {}, file_actions=[(os.POSIX_SPAWN_OPEN, 0, 'f', os.O_RDONLY, 0)])",
}


@contextlib.contextmanager
def program(source: str, directory) -> Iterator[int]:
    command = [sys.executable, "-SI", "-c", source]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=directory, start_new_session=True) as process:
        try:
            process.stdout.readline()
            yield process.pid
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("kind", WORK)
def test_work_is_seen_though_the_process_itself_uses_no_cpu(kind: str, tmp_path) -> None:
    with program(WORK[kind], tmp_path) as pid:
        effort = ActivityMeter()
        effort.poll(pid, 1, time.monotonic() - 2.0)
        wait_for(lambda: effort.poll(pid, 1, time.monotonic()).inactive_s == 0, what="a sign of work")


def test_a_sleeping_process_shows_none_and_a_stop_is_timed(tmp_path) -> None:
    with program(f"import time\n{READY}time.sleep(600)", tmp_path) as pid:
        effort = ActivityMeter()
        wait_for(lambda: ActivityMeter().poll(pid, 1, 0.0).os_state == "S", what="the sleep")
        assert [effort.poll(pid, 1, now).inactive_s for now in (0.0, 9.0, 10.0)] == [None, None, 10.0]
        freeze(pid)
        wait_for(lambda: effort.poll(pid, 1, 20.0).os_state == "T", what="the stop")
        assert effort.poll(pid, 1, 23.0).stopped_s == 3.0
        os.kill(pid, signal.SIGCONT)
        wait_for(lambda: effort.poll(pid, 1, 24.0).stopped_s is None, what="the end of the stop")
