"""The fork server: preloads the heavy imports, forks workers and reports their exits. One thread, no CUDA.

    python -P -m ciuic.agent.workers.fork_server AGENT_PID SOCKET_FD [MODULE_TO_PRELOAD]

Orders and reports are packets of JSON on a Unix socket (see `ciuic.agent.workers.fork_client`, the other end). It knows the training
program by name only. It adopts the orphans of its workers, and kills all its descendants on order and when the agent
is gone. The kernel ends its workers with it.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import re
import selectors
import shutil
import signal
import socket
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from ciuic.node.affinity import VARIABLE, parsed
from ciuic.system.process_tree import kill_descendants, kill_first_without_memory

PACKET = 512 * 1024
MASTER_FD = "CIUIC_MASTER_FD"
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_PTRACER = 0x59616D61
SHUTDOWN = "CIUIC_SAVES_ON_SIGTERM"  # a shell dies of it at once, while its child saves
_KILL_EVERY_S = 0.05


def die_with_parent(parent: int) -> None:
    """Have the kernel kill us when our parent ends; leave at once when it has ended already."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def let_look(agent: int) -> None:
    """Allow the agent and its children to look at this process where Yama lets only ancestors do so."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PTRACER, agent, 0, 0, 0)  # fails where there is no Yama


def preload(module: str) -> str:
    """Import the heavy part of the training program. Returns why forking from here is not safe, "" when it is."""
    if not module:
        return ""
    try:
        importlib.import_module(module)
    except Exception as error:  # whatever a program's imports raise; its workers will show it in full
        return f"{module} could not be imported: {type(error).__name__}: {error}"
    threads = sum(1 for _ in Path("/proc/self/task").iterdir())
    if threads != 1:
        return f"{threads} threads after importing {module}, a fork would copy only one"
    torch: Any = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return f"importing {module} initialised CUDA, which does not survive a fork"
    gc.collect()
    gc.freeze()  # the children's collector would otherwise copy the pages of everything imported
    return ""


class ForkServer:
    """Forks workers on request and reports their exits, in one thread. Each worker leads its own process group."""

    def __init__(self, agent: socket.socket) -> None:
        self._agent = agent
        self._children: dict[int, int] = {}  # pid → worker
        self._ending = False
        self._wake_read, self._wake_write = socket.socketpair()
        self._wake_read.setblocking(False)
        self._wake_write.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wake_write.fileno(), warn_on_full_buffer=False)

    def serve(self) -> None:
        """Until the agent closes its end."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._agent, selectors.EVENT_READ)
            selector.register(self._wake_read, selectors.EVENT_READ)
            while True:
                for key, _ in selector.select(_KILL_EVERY_S if self._ending else None):
                    if key.fileobj is self._wake_read:
                        self._wake_read.recv(4096)
                    elif not self._obey(selector):
                        return
                self._reap()

    def report(self, **event: Any) -> None:
        """Tell the agent. If it is gone, so are we in a moment."""
        with contextlib.suppress(OSError):
            self._agent.send(json.dumps(event).encode())

    def kill(self) -> None:
        """Kill the process groups of all workers, stopped ones too."""
        for pid in self._children:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)

    def kill_all(self) -> None:
        """Return when no descendant is left."""
        self.kill()
        self._ending = True
        self._reap()
        while self._ending:
            time.sleep(_KILL_EVERY_S)
            self._reap()

    def _obey(self, selector: selectors.BaseSelector) -> bool:
        try:
            data, descriptors, _, _ = socket.recv_fds(self._agent, PACKET, 4)
        except ConnectionResetError:  # the agent left without reading the last reports
            return False
        if not data:
            return False
        order = json.loads(data)
        match order["order"]:
            case "spawn":
                self._spawn(order, descriptors, selector)
            case "signal":
                for pid in [pid for pid, worker in self._children.items() if worker == order["worker"]]:
                    os.kill(pid, order["signal"])
            case "end":
                self._reap()  # who is dead already was not ended by us
                self._ending = True
                self.kill()
            case "ping":
                self.report(event="pong")
        return True

    def _spawn(
        self, order: Mapping[str, Any], descriptors: Sequence[int], selector: selectors.BaseSelector
    ) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        ourselves, agent = os.getpid(), os.getppid()
        pid = os.fork()
        if pid == 0:
            let_look(agent)
            selector.close()
            for ours in (self._agent, self._wake_read, self._wake_write):
                ours.close()
            become_worker(order, descriptors, ourselves)
        with contextlib.suppress(OSError):  # the child does it too: whoever is first
            os.setpgid(pid, pid)
        for descriptor in descriptors:
            os.close(descriptor)
        self._children[pid] = order["worker"]
        self.report(event="started", worker=order["worker"], pid=pid)

    def _reap(self) -> None:
        killable = kill_descendants() if self._ending else True
        try:
            while (seen := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                saves = (seen.si_code, seen.si_status) == (os.CLD_KILLED, signal.SIGTERM)
                saves &= SHUTDOWN in os.environ
                self._reap_one(seen.si_pid, spare_group=saves or not seen.si_status)  # the run may complete
        except ChildProcessError:  # a subreaper without children has no descendants
            killable = False
        if self._ending and not self._children and not killable:
            self._ending = False
            self.report(event="ended")

    def _reap_one(self, pid: int, *, spare_group: bool) -> None:
        worker = self._children.pop(pid, None)
        if worker is not None and not spare_group:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGKILL)  # what it leaves behind; its pid is not reused before waitpid
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if worker is not None:
            ordered = self._ending and code == -signal.SIGKILL
            self.report(event="exited", worker=worker, code=code, ordered=ordered)


def become_worker(order: Mapping[str, Any], descriptors: Sequence[int], parent: int) -> NoReturn:
    """In the child: a process group, output and signals of its own, then the program."""
    code = 1
    try:
        os.setpgid(0, 0)
        die_with_parent(parent)
        _reset_signals()
        kill_first_without_memory(os.getpid())
        _stay_beside_the_gpu(order["environment"])
        descriptors = list(descriptors)
        stdin = descriptors.pop() if order.get("stdin") else os.open(os.devnull, os.O_RDONLY)
        errors = descriptors.pop() if order.get("errors") else descriptors[0]
        _redirect(stdin, descriptors[0], errors)
        environment = dict(order["environment"])
        if len(descriptors) > 1:
            os.set_inheritable(descriptors[1], True)
            environment[MASTER_FD] = str(descriptors[1])
        if order.get("directory"):
            os.chdir(order["directory"])
        if order["command"]:
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # a shell cannot undo an ignored signal
            try:
                _become(order["command"], environment)
            except OSError as error:
                sys.stderr.write(f"{type(error).__name__}: {error} (cannot start {order['command'][0]})\n")
        else:
            _resize_thread_pool(environment)
            os.environ.clear()
            os.environ.update(environment)
            code = _call(order["entry"])
    except BaseException:  # the process edge: nothing may return into the loop of the parent
        traceback.print_exc()
    finally:
        with contextlib.suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def _become(command: Sequence[str], environment: Mapping[str, str]) -> None:
    try:
        os.execvpe(command[0], list(command), environment)  # noqa: S606
    except OSError as error:  # it names the last place on PATH that was tried, which nobody has written
        error.filename = command[0]
        program = shutil.which(command[0], path=environment.get("PATH"))
        with contextlib.suppress(OSError), Path(program or os.devnull).open("rb") as file:
            interpreter = re.match(rb"#![ \t]*([^ \t\n\0]+)", file.read(256))
            if interpreter and not os.access(interpreter[1], os.X_OK):
                error.filename = os.fsdecode(interpreter[1])
        raise


def _stay_beside_the_gpu(environment: Mapping[str, str]) -> None:
    """Before the first thread and the first page of memory: both stay on that side."""
    if cpus := parsed(environment.get(VARIABLE, "")):
        with contextlib.suppress(OSError):  # a control group may have become smaller meanwhile
            os.sched_setaffinity(0, cpus)


def _resize_thread_pool(environment: Mapping[str, str]) -> None:
    """OpenMP read its variable when torch was preloaded, so a worker with another value has to tell it."""
    torch: Any = sys.modules.get("torch")
    threads = environment.get("OMP_NUM_THREADS")
    if torch is not None and threads and threads != os.environ.get("OMP_NUM_THREADS"):
        torch.set_num_threads(int(threads))


def _reset_signals() -> None:
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        if callable(signal.getsignal(number)) or signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # as in every Python program
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _redirect(stdin: int, output: int, errors: int) -> None:
    os.dup2(stdin, 0)
    os.dup2(output, 1)
    os.dup2(errors, 2)
    for descriptor in {stdin, output, errors} - {0, 1, 2}:
        os.close(descriptor)


def _call(entry: str) -> int:
    """Run `module:function`; its result or SystemExit is the exit code."""
    module, _, function = entry.partition(":")
    sys.argv = [module]
    try:
        result = getattr(importlib.import_module(module), function)()
    except SystemExit as leaving:
        result = leaving.code
    if result is None or isinstance(result, int):
        return int(result or 0)
    sys.stderr.write(f"{result}\n")
    return 1


def main(arguments: Sequence[str]) -> int:
    """Serve one agent."""
    agent_pid, descriptor, *modules = arguments
    die_with_parent(int(agent_pid))
    os.setsid()  # tells the job's processes from those that the agent runs for itself
    # Slurm signals every process of a step; what concerns the workers is forwarded by the agent.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    server = ForkServer(socket.socket(fileno=int(descriptor)))
    why_not = preload(modules[0] if modules else "")
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    # From here on it outlives the agent to clean up. The closed socket tells it, once it runs.
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGCONT, 0, 0, 0)
    server.report(event="ready", why_not_warm=why_not)
    try:
        server.serve()
    finally:
        server.kill_all()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
