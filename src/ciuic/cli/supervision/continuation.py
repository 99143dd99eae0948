"""Carries a run from one start of its command to the next: a save on SIGTERM, and the resume when it is repeated."""

import contextlib
import math
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping

from ciuic.cli.launch.allocation import for_resume
from ciuic.cli.launch.follow import Followed
from ciuic.config import read_resolved
from ciuic.config.executors import executor_of
from ciuic.formats import spool
from ciuic.formats.journal.events import RequestDone
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply
from ciuic.formats.protocol.requests import (
    Request,
    RequestKind,
    new_id,
    read_requests,
    write_empty_request,
    write_request,
)
from ciuic.formats.run_id import SIGTERM_MARKER, has_id, has_own_supervisor, supervisor_root
from ciuic.messages import Message, join
from ciuic.replicas.report import read_report
from ciuic.replicas.target import wanted
from ciuic.slurm import local_jobs
from ciuic.slurm.job import readable_job
from ciuic.slurm.scheduler.queue import Job, LocalQueue
from ciuic.slurm.submission import withheld
from ciuic.slurm.submission.identity import renew_environment
from ciuic.states import RunState
from ciuic.supervisor.adapters.disk import disk_problem, is_disk_error
from ciuic.supervisor.core.policy.commands.sigterm import (
    AUTOMATIC,
    SIGTERM,
    Pauses,
    lost_allocation,
    may_continue,
    pauses_after,
)
from ciuic.supervisor.core.policy.guards import ended, waits_for_variables
from ciuic.supervisor.service.client import await_answer
from ciuic.supervisor.service.takeover import Takeover, job_elsewhere, ran_here
from ciuic.supervisor.service.waiting_attempt import submit_after_resume, submit_waiting
from ciuic.system import nfs
from ciuic.system.errors import plainly, warning
from ciuic.system.machine import boot_id, pid_namespace
from ciuic.system.process_tree import catches
from ciuic_hook.shared.saves.ownership import owner_of

_ANSWER_S, _SUBMIT_S = 600.0, 6.0
_ORDER_S, _LEAVE_S = 5.0, 25.0  # after SIGTERM, for a supervisor to take the request
_COPY_TRIES, _COPIER_START_S = 3, 15.0


class Continuation:
    """Pauses a run on SIGTERM, and resumes it when the command is repeated. It requests at most one pause.

    `pending`: the command has yet to get the run going. `stopped`: its SIGTERM has been dealt with.
    `signalled`: it has had to signal the agents itself.
    """

    def __init__(self, followed: Followed, say: Callable[[str], None]) -> None:
        self.history, self.pending, self.stopped, self.signalled = History(), False, False, False
        self._followed, self._run, self._say = followed, followed.run, say
        self._config = read_resolved(self._run.config)
        self._local, self._own = executor_of(self._config.job).one_machine, has_own_supervisor(self._run)
        self.has_supervisor = self._own or self._config.managed
        self.ours = owner_of(self._run.path) == os.getuid()
        self._journal, self._takeover = JournalReader(self._run.journal), Takeover(self._run)
        self._machine = f"{socket.gethostname()} {boot_id()} {pid_namespace()}"
        self._pauses: Pauses = {}
        self._pause = self._resume = ""  # our requests, until they are answered
        self._refused, self._renews = False, followed.repeated
        self._submit_at, self._asked_at = 0.0, math.inf
        waiting = [request.id for request in read_requests(self._run)]
        self._read()
        self._earlier = {*waiting, *self._pauses}
        self._reallocates = followed.repeated and lost_allocation(self.history, self._pauses)

    @property
    def may_supervise(self) -> bool:
        """A run's own supervisor starts its jobs, so it belongs on the machine that trains."""
        if executor_of(self._config.job).nodes_join:  # they elect one
            return False
        if self._followed.continues:
            return not self._takeover.host or (self._takeover.alive and not self._own) or bool(self._pause)
        return not self._own or ran_here(readable_job(self._run, self.history.at[0]))

    @property
    def by_sigterm(self) -> bool:
        """Whether the next start of the command would continue the run."""
        lifted = may_continue(self.history, self._pauses, earlier=self._pauses, machine="")
        return not self._refused and (lifted or lost_allocation(self.history, self._pauses))

    def poll(self) -> None:
        requests = read_requests(self._run)  # first: a request is removed after its answer
        self._read()
        if self._pause or (self.ours and any(SIGTERM in item.args for item in requests)):
            self._save_without_supervisor()
        else:
            self._asked_at = math.inf
        if self._followed.interrupts and self._followed.interrupts.terminated:
            self._save()
        elif self.ours:
            try:
                if self._followed.continues:
                    self._continue(waiting=bool(requests))
                if waits_for_variables(self.history) and time.monotonic() >= self._submit_at:
                    self._say(submit_waiting(self._run, self.history))
                    self._submit_at = time.monotonic() + _SUBMIT_S
            except OSError as error:  # such as a full disk; a container's exit would kill its job
                if self._followed.detached or (self.history.state.final and not is_disk_error(error)):
                    raise
                self.pending |= self.history.state.final
                self._say(plainly(error))

    def awaits_copies(self, waited_s: float) -> bool:
        """After the run's end. A container holds its GPUs, and is not replaced, until its command has exited."""
        if self._followed.node_rank is not None and self.by_sigterm:
            return False  # the checkpoint is on shared storage, and the next supervisor copies it
        try:
            reports = [read_report(self._run, kind) for kind in wanted(self._config)]
        except (OSError, ValueError):  # the next try writes it again
            return True
        behind = [report for report in reports if report is None or report.behind_since]
        failing = [report for report in behind if report and report.tries >= _COPY_TRIES]
        if not failing or failing != behind or waited_s < _COPIER_START_S:
            return True
        self._say(warning(Message("run_id.copy_failed", why=join([report.text for report in failing]))))
        return False

    def _read(self) -> None:
        for event in self._journal.new():
            self.history = apply(self.history, event)
            self._pauses = pauses_after(self._pauses, event.body, self.history)
            if isinstance(event.body, RequestDone):
                self._answered(event.body)

    def _answered(self, answer: RequestDone) -> None:
        self.stopped |= answer.id == self._pause
        if answer.id == self._resume:
            self._resume, self._refused = "", self.history.state is RunState.PAUSED

    def _save(self) -> None:
        """A job on another machine is not this command's to stop, nor is a Slurm job without `--id`."""
        if not (self._pause or self.stopped):
            here = (
                self._local
                and not job_elsewhere(self._run, self.history)
                and not (self._own and self._takeover.host)
            )
            owned = here if self._local else self._followed.continues and has_id(self._run)
            self.stopped = not (self.ours and owned) or (ended(self.history) and not self._resume)
            if not self.stopped:
                self._ask_to_save()
        self.pending = not self.stopped

    def _ask_to_save(self) -> None:
        self._say(Message("run_id.saving"))
        with contextlib.suppress(OSError):
            nfs.touch(self._run.attempt(self.history.at[0]).submission / SIGTERM_MARKER)
        node = {} if self._followed.node_rank is None else {"node": self._followed.node_rank}
        try:
            self._pause = self._send(RequestKind.PAUSE, {SIGTERM: self._machine, **node})
        except OSError as error:
            self._say(plainly(error))
            self._pause = f"{new_id(time.time())}-{SIGTERM}"
            with contextlib.suppress(OSError):  # for the other nodes, and for the next start
                write_empty_request(self._run, self._pause)

    def _save_without_supervisor(self) -> None:
        """Signal the agents here as the time limit does, if no supervisor can record the pause or none has taken it."""
        self._asked_at = min(self._asked_at, time.monotonic())
        waited_s, full = time.monotonic() - self._asked_at, disk_problem(self._run.path)
        if not full and (self._pauses or waited_s < _ORDER_S):
            return
        attempt = self.history.at[0]
        agents = [item for item in local_jobs.find(self._run, attempt) if item.role is local_jobs.Role.AGENT]
        for agent in agents:
            if catches(agent.pid, signal.SIGUSR1):
                local_jobs.end(self._run, attempt, agent, signal.SIGUSR1)
                self.signalled = True
        if self._pause and not agents:
            self.stopped |= bool(full) or (waited_s > _LEAVE_S and (self._own or self._local))

    def _continue(self, *, waiting: bool) -> None:
        history, takeover = self.history, self._takeover
        lifts = self._reallocates or may_continue(
            history, self._pauses, earlier=self._earlier, machine=self._machine
        )
        lifts = lifts and not self._refused
        if self._local and (lifts or waiting or not ended(history)):
            takeover.poll(history)
            if takeover.host and (self._own or job_elsewhere(self._run, history)):
                self._say(
                    Message("run_id.elsewhere" if takeover.alive else "run_id.checking", host=takeover.host)
                )
                self.pending, self._renews = lifts or not takeover.alive, self._followed.repeated
                return
            self._renew()
        elif self._renews and not self._local and (lifts or waits_for_variables(history)):
            self._renews = False
            withheld.accept(self._run, read_resolved(self._run.config))
        if lifts and ended(history) and not (waiting or self._resume):
            job = read_resolved(self._run.config).job
            settings = for_resume(job, (), follow=not self._followed.detached)
            self._resume = self._send(RequestKind.RESUME, {AUTOMATIC: True, "set": settings})
            self._reallocates = False
        unfinished = waiting and (history.state.final or self._followed.detached) and self.has_supervisor
        self.pending = lifts or unfinished or bool(self._resume)

    def _renew(self) -> None:
        """Not while a job runs here: a second terminal only follows it."""
        if self._renews:
            job = Job(run=self._run, attempt=self.history.at[0])
            if self._pauses or not LocalQueue().poll([job])[job.key].state.alive:
                renew_environment(self._run)
            self._renews = False

    def _send(self, kind: RequestKind, args: Mapping[str, object]) -> str:
        if kind is RequestKind.RESUME and self._followed.interrupts:
            spool.request(self._run)  # the disk may have been full when this command began
        request = Request(id=new_id(time.time()), kind=kind, by="ciuic", args=args)
        write_request(self._run, request)
        if not self.has_supervisor or (self._followed.detached and not self._own):  # we start no supervisor
            await_answer(supervisor_root(self._run), self._run, request.id, kind, _ANSWER_S, lambda _: None)
            if kind is RequestKind.RESUME:
                self._say(submit_after_resume(self._run, self.history, _ANSWER_S))
        return request.id
