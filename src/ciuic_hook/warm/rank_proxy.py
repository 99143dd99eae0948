"""The process that a launcher takes for the rank. It passes signals down and the exit up, except for a failure.

After a failure it waits for the node agent, which has it fork a new rank or ends the job's processes.
"""

from __future__ import annotations

import contextlib
import json
import os
import posix
import resource
import select
import signal
from typing import Any, NoReturn

from ciuic_hook.runtime import exits
from ciuic_hook.shared import process_role, warm_protocol
from ciuic_hook.shared.atomic import replace_file
from ciuic_hook.shared.log import FOLDER, attempt
from ciuic_hook.shared.record import Source, read_record, record_path
from ciuic_hook.shared.warm_protocol import coded_reason
from ciuic_hook.warm import forking, template
from ciuic_progress import ExitCode

_ENDING = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
_NO_FAILURE = frozenset({ExitCode.FINISHED, ExitCode.SAVED, -signal.SIGUSR1})
_SPREAD_S = 0.05  # for a signal to reach every process, when they are signalled one by one
_ANSWER_S = 20.0


class _GroupSignalProbe:
    """A sibling of the rank. A signal that it gets too went to the whole group, and must not be passed on again."""

    def __init__(self) -> None:
        (questions, self._ask), (self._answers, answer) = os.pipe(), os.pipe()
        keeper = os.getpid()
        if not forking.fork():
            try:
                forking.die_with(keeper)
                forking.rename(warm_protocol.WITNESS)
                while number := os.read(questions, 1):
                    os.write(answer, b"y" if signal.sigtimedwait(number, _SPREAD_S) else b"n")
            finally:
                forking.exit_now(0)
        os.close(questions)
        os.close(answer)

    def got(self, number: int) -> bool:
        with contextlib.suppress(OSError):
            os.write(self._ask, bytes([number]))
            return (
                bool(select.select([self._answers], [], [], 1.0)[0])
                and os.read(self._answers, 8)[-1:] == b"y"
            )
        return False


class RankProxy:
    """Relays a rank's signals and exit, with all signals blocked. `requests` and `replies` lead to the template."""

    def __init__(self, rank: int, requests: int, replies: int, agent: int) -> None:
        self._rank, self._requests, self._replies, self._agent = rank, requests, replies, agent
        self._code: int | None = None  # of the rank, once it has ended
        self._holding = self._released = False
        self._order: dict[str, Any] = {}
        self._witness: _GroupSignalProbe | None = None

    def run(self) -> NoReturn:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        attempt("naming the keeper", forking.rename, warm_protocol.KEEPER)
        self._witness = attempt("telling signals apart", _GroupSignalProbe)
        every = signal.valid_signals()
        while True:
            self._reap()
            self._released |= not attempt("warm restart", self._obey)
            if self._code is not None and (self._released or not self._holding):
                self._exit(self._code)
            got = signal.sigtimedwait(every, 1.0) if self._holding else signal.sigwaitinfo(every)
            if got is not None and got.si_signo != signal.SIGCHLD and got.si_pid != os.getpid():
                self._pass_on(got.si_signo)

    def _pass_on(self, number: int) -> None:
        self._released |= number in _ENDING
        if not (self._witness and self._witness.got(number)) and self._code is None:
            os.kill(self._rank, number)

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (found := posix.waitpid(-1, os.WNOHANG))[0]:
                if found[0] == self._rank:
                    self._code = os.waitstatus_to_exitcode(found[1])
                    self._holding |= bool(attempt("warm restart", self._report, found[1]))
                    self._wake_agent()

    def _wake_agent(self) -> None:
        with contextlib.suppress(OSError):
            os.kill(self._agent, signal.SIGCHLD)

    def _report(self, status: int) -> bool:
        """Record the rank's exit. True if the agent will take it for a failure that a template can mend."""
        path = record_path(process_role.directory(), process_role.node(), self._rank)
        exits.report_child(path, status)
        record = read_record(path)
        if record is None or record.keeper != os.getpid() or self._code in _NO_FAILURE:
            return False
        saving = os.path.exists(os.path.join(process_role.directory(), f"{process_role.node()}-saving"))
        return (record.confirmed or record.source is not Source.PROCESS) and not saving

    def _obey(self) -> bool:
        """False if the rank's exit is to be passed on from now on."""
        try:
            with open(warm_protocol.order_path(FOLDER, os.getpid()), encoding="utf-8") as file:
                order = json.load(file)
        except FileNotFoundError:
            order = {}
        if order and order != self._order:
            self._order = order
            if order["do"] == warm_protocol.HOLD:
                self._hold(order["generation"])
            elif order["do"] != warm_protocol.START or not self._restart():
                return False
        return not self._holding or bool(process_role.status(self._agent)[0])

    def _hold(self, generation: int) -> None:
        self._holding = True
        if self._code is None:
            os.kill(self._rank, signal.SIGKILL)
        answer = {} if self._released else self._ask(template.CHECK)
        reply = {"generation": generation, "cold": answer.get("cold", coded_reason("warm.template_gone"))}
        replace_file(warm_protocol.reply_path(FOLDER, os.getpid()), json.dumps(reply).encode())

    def _restart(self) -> bool:
        pid = self._ask(template.FORK).get("pid")
        if pid:
            self._rank, self._code, self._holding = pid, None, False
        return bool(pid)

    def _ask(self, request: bytes) -> dict[str, Any]:
        with contextlib.suppress(OSError, ValueError):
            os.write(self._requests, request)
            if select.select([self._replies], [], [], _ANSWER_S)[0]:
                return dict(json.loads(os.read(self._replies, 65536)))
        return {}

    def _exit(self, code: int) -> NoReturn:
        """As the rank did. The kernel ends the signal probe and the template."""
        for path in (warm_protocol.order_path, warm_protocol.reply_path):
            with contextlib.suppress(OSError):
                os.unlink(path(FOLDER, os.getpid()))
        if code < 0:
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the rank's core file must stay
                signal.signal(-code, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
            os.kill(os.getpid(), -code)
        forking.exit_now(code if code >= 0 else 128 - code)
