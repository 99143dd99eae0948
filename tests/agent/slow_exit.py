"""`python slow_exit.py CASE`: end a worker whose exit is held back, on a made-up clock. Prints what happened.

A process of its own, because a WorkerGroup reaps every child of its process.
"""

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

from ciuic.agent.workers.group import Program, WorkerGroup
from ciuic.agent.workers.output import NodeLog, WorkerOutput
from ciuic.agent.workers.worker import new_worker
from ciuic.messages import code_of
from tests.waiting import wait_for

PR_SET_CHILD_SUBREAPER = 36
# The parent of a traced process learns of its exit only after the tracer. 0x4206 is PTRACE_SEIZE.
TRACER = """
import ctypes, sys
print(ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), None, None), flush=True)
sys.stdin.read()
"""


def main(case):
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    clock, told, servers = [0.0], [], []
    program = Program(command=("sleep", "600"))
    crew = WorkerGroup(
        node="n", program=program, environment=os.environ, clock=lambda: clock[0], tell=told.append
    )

    def turn():
        crew.poll()
        crew.start_server()
        if crew._warm.pid not in servers:
            servers.append(crew._warm.pid)
        return crew.over()

    wait_for(lambda: turn() and crew.ready)
    output = WorkerOutput(NodeLog(Path("log")), 1, 0)
    worker = new_worker(Path("page"), output, rank=0, local_rank=0, now=0.0)
    crew.start(worker, os.environ, master=None)
    wait_for(lambda: turn() or worker.pid)
    wait_for(lambda: Path(f"/proc/{worker.pid}/comm").read_text() == "sleep\n")
    command = [sys.executable, "-c", TRACER, str(worker.pid)]
    tracer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    if tracer.stdout.readline() != b"0\n":
        return None
    if case == "stopped":
        os.kill(servers[0], signal.SIGSTOP)
    crew.end()
    for number in range(4):
        if case == "responsive":
            wait_for(lambda: select.select([crew.descriptor], [], [], 0)[0], 10)
        elif number == 1:
            wait_for(lambda: turn() or (len(servers) > 1 and crew._warm.ready))
        assert not turn()
        clock[0] += 6.0
        assert not crew.over()
    tracer.stdin.close()
    wait_for(lambda: turn() and crew.ready, 10)
    return {"servers": len(servers), "told": list(map(code_of, told)), "ordered": worker.exit.ordered}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1])))
