"""`--follow` and `ciuic wait`: keep one run supervised, show what happens to it, and exit as it ended."""

import contextlib
import math
import os
import signal
import socket
import sys
import time
from dataclasses import replace

import typer

from ciuic.cli.launch.follow import Followed, Interrupts
from ciuic.cli.supervision.common import root_option
from ciuic.cli.supervision.condition_lines import ConditionLines
from ciuic.cli.supervision.continuation import Continuation
from ciuic.cli.supervision.delivery import Delivery
from ciuic.cli.supervision.log_merge import ProgramOutput
from ciuic.cli.supervision.node_continuation import NodeContinuation
from ciuic.cli.supervision.sparkline import read_trend
from ciuic.cli.supervision.tables import progress_line
from ciuic.cli.supervision.terminal import Terminal
from ciuic.config import RunConfig, read_resolved
from ciuic.config.executors import executor_of
from ciuic.config.receivers import set_in
from ciuic.formats import spool
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import Finding
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.requests import RequestKind
from ciuic.formats.run_id import has_id, has_own_supervisor, supervisor_root
from ciuic.messages import Message, code_of, join, localize
from ciuic.messages.language import current_language
from ciuic.slurm.location import run_arguments
from ciuic.slurm.scheduler.orphans import still_running
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.states import ExitCode, RunState
from ciuic.supervisor.adapters.adoption import displacement
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.alerting.variables import lost_alerts
from ciuic.supervisor.core.messages.checks import resume_lines
from ciuic.supervisor.core.messages.events import DESCRIPTIONS
from ciuic.supervisor.core.messages.truncate import duration, one_line
from ciuic.supervisor.core.model.goodput import seconds_lost, steps_recorded
from ciuic.supervisor.core.model.precautions import precaution
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.budget import restart_at
from ciuic.supervisor.core.policy.commands.sigterm import LEFT_TO_PLATFORM
from ciuic.supervisor.core.policy.guards import ended
from ciuic.supervisor.core.policy.rollback import stop_or_go
from ciuic.supervisor.service.cancel import cancel
from ciuic.supervisor.service.client import send
from ciuic.supervisor.service.foreground import ForegroundSupervisor
from ciuic.supervisor.service.takeover import ran_here
from ciuic.supervisor.view.labels import command_name
from ciuic.supervisor.view.load import LOOK_S, observe, read, read_journal
from ciuic.supervisor.view.outputs import RunRow, rendered
from ciuic.supervisor.view.run_view import RunView, view_of
from ciuic.supervisor.view.speed import speed_lines
from ciuic.supervisor.view.status import run_row, speed_output
from ciuic.supervisor.view.summary import recommendation, situation
from ciuic.supervisor.view.timeline import in_context
from ciuic.system.errors import plainly, warning
from ciuic.system.files import lock_is_held
from ciuic.system.machine import reap_orphans, sigterm_is_lost, wrappers

_REPORTED = (
    ev.Judged,
    ev.Recovered,
    ev.NoticeOver,
    ev.SaveFailed,
    ev.FlushFailed,
    ev.NodeLeftOut,
    Finding,
    Warned,
    ev.AttemptSubmitted,
    ev.SubmitFailed,
    ev.AlertFailed,
    ev.RequestDone,
)
_PAST_RESUME = (RunState.RUNNING, RunState.COMPLETED)
_LINE_BYTES = 1000
_TAIL = 20
_QUEUE_S = (5.0, 30.0)  # a job that has not started is looked up in Slurm after so long, and then so often
_READS_PER_S = 200  # of the nodes' logs
_NODE_POLL_S = 0.3
_CANCEL_S, _ALERTS_S = 600.0, 20.0
_NOTICEABLE_S = 1.5
_ALONE_S = (30.0, 90.0)  # longer than a supervisor's start, and than several nodes' election of one
_SIGNAL = 128
_TRACEBACK = ("Traceback (most recent call last):", '  File "')  # the lines of several ranks may be mixed


def from_now(run: RunDir, interrupts: Interrupts | None) -> Followed:
    """Where to begin with an existing run: at the last lines of its job, or at its next job."""
    events, history = read_journal(run)
    seq, attempt = events[-1].seq if events else 0, history.at[0]
    if history.state.final:
        if interrupts:
            with contextlib.suppress(OSError):  # no job starts on a full disk
                spool.request(run)
        return Followed(run=run, interrupts=interrupts, seq=seq, attempt=attempt + 1)
    return Followed(run=run, interrupts=interrupts, seq=seq, attempt=attempt, tail=_TAIL)


def follow(followed: Followed) -> int:
    """The exit code. Without `interrupts` no output is shown, and Ctrl-C only ends the waiting."""
    terminal, supervisor = Terminal(), ForegroundSupervisor(followed.run)
    interrupts, follower = followed.interrupts, None
    _leave_on_signals(interrupts)
    try:
        if lost := read_journal(followed.run)[1].lost:
            terminal.say(plainly(ValueError(lost)))
            return ExitCode.REFUSED if followed.repeated else ExitCode.FAILED
        if followed.repeated:
            start = from_now(followed.run, interrupts)
            followed = replace(followed, seq=start.seq, attempt=start.attempt, tail=start.tail)
        follower = _Follower(followed, terminal, supervisor)
        return follower.start() if followed.detached else follower.run()
    except (KeyboardInterrupt, typer.Exit) as leaving:
        code: int = getattr(leaving, "exit_code", _SIGNAL + signal.SIGINT)
        if follower is not None and follower.supervises and code == _SIGNAL + signal.SIGHUP:
            supervisor.detach()
        if follower is not None and follower.code is not None:
            return follower.code
        if followed.node_rank is None:
            terminal.say(Message("follow.left", ciuic=command_name(), run=run_arguments(followed.run)))
        return code
    except (OSError, ValueError) as error:
        terminal.say(plainly(error))
        return ExitCode.FAILED
    finally:
        terminal.draw("")
        supervisor.stop()
        if follower is not None and follower.node is not None:
            follower.node.member.close(wait=follower.code == ExitCode.FINISHED)


def _leave_on_signals(interrupts: Interrupts | None) -> None:
    for number, handled in ((signal.SIGHUP, interrupts), (signal.SIGTERM, interrupts and interrupts.saves)):
        if not handled and signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, _leave)


def _leave(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # a shell passes its own SIGHUP on, after the terminal's
    raise typer.Exit(_SIGNAL + number)


def exit_code(history: History, failure: ev.Judged | None, *, interrupted: bool) -> int:
    """0 only for a completed run. For a failed one the program's own, as a shell reports it, if there is one.

    `failure`: the newest, as journalled.
    """
    if history.state is RunState.COMPLETED:
        return ExitCode.FINISHED
    if history.state in {RunState.PAUSED, RunState.CANCELLED}:
        unasked = ExitCode.SAVED if history.state is RunState.PAUSED else ExitCode.FAILED
        return _SIGNAL + signal.SIGINT if interrupted else unasked
    newest = failure is not None and (failure.attempt, failure.generation) == history.at
    exits = failure.observation.get("exits", ()) if failure and newest else ()
    code = next((item["code"] for item in exits if item["code"] and not item["ordered"]), ExitCode.FAILED)
    return int(code if code > 0 else _SIGNAL - code)


def _delivery(followed: Followed, terminal: Terminal) -> Delivery | None:
    """None if this command shows the log instead of the program's own bytes."""
    redirection = spool.own_redirection()
    if not followed.interrupts or redirection is spool.Redirection.NONE:
        return None
    if redirection is spool.Redirection.SEPARATE:
        terminal.bars = sys.stderr
    delivery = Delivery(followed.run, terminal.deliver, terminal.say)
    return delivery if delivery.claim(followed.node_rank) else None


class _Follower:
    """Shows one run until it ends. It reads the journal before the logs. `code`: the exit code at the end."""

    def __init__(self, followed: Followed, terminal: Terminal, supervisor: ForegroundSupervisor) -> None:
        self.code: int | None = None
        self._followed, self._terminal, self._supervisor = followed, terminal, supervisor
        self._run = run = followed.run
        self._config = read_resolved(run.config)
        self._journal, self._history = JournalReader(run.journal), History()
        self._observer = Observer(run)
        self._delivery = _delivery(followed, terminal) if self._config.job.command else None
        self._output = (
            ProgramOutput(
                run,
                followed.attempt,
                followed.tail * (followed.node_rank is None),
                delivered=bool(self._delivery),
            )
            if followed.interrupts
            else None
        )
        self._failure: ev.Judged | None = None
        self._answered = 0  # interrupts
        self._backed_off = (0, 0)  # the last generation whose delay was shown
        self._progress = ""
        self._in_traceback = False
        self._said: set[str] = set()
        self._conditions = ConditionLines()
        self._resumes: dict[tuple[int, int], str] = {}
        self._queue_at = time.monotonic() + _QUEUE_S[0]
        self._supervised_at = time.monotonic()
        self._by_id = followed.continues and has_id(run)
        self._ends_container = wrappers() is not None
        rank = followed.node_rank
        self.node = None if rank is None else NodeContinuation(followed, rank, supervisor, self._say_once)
        self._continuation = self.node or Continuation(followed, self._say_once)
        self._supervises = self._continuation.has_supervisor and self._continuation.ours
        if followed.repeated:
            terminal.say(Message("run_id.exists", path=run.path))
            if (
                self._output and followed.tail and not self.node
            ):  # a dead job's last lines would read as the present
                self._output.new()

    @property
    def supervises(self) -> bool:
        return self._supervises and self._continuation.may_supervise

    def start(self) -> int:
        """`--id` without `--follow`: return once the run is under way."""
        continuation = self._continuation
        while self._followed.repeated:
            continuation.poll()
            if not continuation.pending:
                break
            if self.supervises:
                self._say_once(self._supervisor.ensure())
            time.sleep(0.1)
        self._show(self._read_journal())
        if self._followed.repeated:
            typer.echo(self._run.run_id)
        if self._history.state.final:
            return self._exit_code(self._summarize())
        if self.supervises and has_own_supervisor(self._run):
            self._supervisor.detach()
        elif self._followed.repeated and self.supervises and not current_holder(supervisor_root(self._run)):
            command = f"{command_name()} supervise {root_option(self._run.path.parent)}".rstrip()
            self._terminal.say(Message("run_command.no_supervisor", command=command))
        return ExitCode.FINISHED

    def run(self) -> int:
        if self._by_id and sigterm_is_lost():
            self._terminal.say(warning(Message("run_id.behind_shell")))
        try:
            self._until_ended()
        except (OSError, ValueError):
            time.sleep(1.0)  # a deletion may not have reached run.toml yet
            if os.access(self._run.config, os.F_OK):
                raise
            self._terminal.say(still_running(self._run))
            return self._finish(ExitCode.FAILED)
        if self._delivery:
            self._delivery.finish(self._history.at[0])
            self._delivery.check_not_empty(repeated=self._followed.repeated)
            self._show([])
        view = self._summarize()
        if view.verdict.failed and not self._continuation.has_supervisor:
            self._failure = judgement(view.observation, view.verdict)
        return self._finish(self._exit_code(view))

    def _exit_code(self, view: RunView) -> int:
        """With `--id`, a platform must be able to tell a run that its restart would continue from all others."""
        code = exit_code(view.history, self._failure, interrupted=self._answered > 0)
        if code == ExitCode.FINISHED and self._delivery and not self._delivery.complete:
            return ExitCode.FAILED
        if code == ExitCode.FINISHED or self._answered:
            return code
        continuation = self._continuation
        if continuation.by_sigterm and (self._by_id or continuation.stopped):
            # A platform counts 1 against its limit of failures, and may exempt 143.
            failed = code_of(view.history.reason) == LEFT_TO_PLATFORM
            return ExitCode.FAILED if failed else _SIGNAL + signal.SIGTERM
        if not self._by_id:
            return code
        if not lost_alerts(view.history, self._config):
            self._terminal.say(Message("run_id.stays_stopped"))
        return ExitCode.REFUSED

    def _until_ended(self) -> None:
        job = self._config.job
        pause_s = (
            _NODE_POLL_S
            if self.node
            else max(0.1 if executor_of(job).one_machine else 0.5, job.nodes / _READS_PER_S)
        )
        observed_at, over = -math.inf, False
        while not over:
            self._run.config.stat()
            news = self._read_journal()  # before the logs, which then hold what led to it
            self._continuation.poll()
            current = self._continuation.history
            over = ended(self._history) and ended(current) and not self._continuation.pending
            if not over and time.monotonic() - observed_at >= max(1.0, 2 * pause_s):
                observed_at, over = time.monotonic(), self._observe()
            self._show(news)
            if not over:
                self._answer_signals()
                self._answer_interrupts()
                time.sleep(pause_s)

    def _read_journal(self) -> list[str]:
        """The lines for the new events. What a command has journalled itself, it has also printed."""
        news: list[str] = []
        for event in self._journal.new():
            before, self._history = self._history.resume_method, apply(self._history, event)
            if event.seq > self._followed.seq and isinstance(event.body, ev.ResumeMethodFound):
                news += _method_news(before, event.body) * self._config.metadata.watched
            if type(event.body) is ev.Judged:
                self._failure = event.body
            restarted = isinstance(event.body, ev.GenerationWent) and self._history.open_failure
            if restarted and event.seq > self._followed.seq:
                news += filter(None, [precaution(restarted.verdict)])
                news += [] if steps_recorded(self._history) else [Message("follow.restarted")]
            if event.seq > self._followed.seq and event.epoch and _is_news(event.body) and self._answered < 2:
                body = replace(event.body, happened_at=0.0)  # its output has only just been shown
                costed = in_context(event.body, self._history, counted=steps_recorded(self._history))
                line = one_line(costed or DESCRIPTIONS[type(body)](body), _LINE_BYTES)
                if isinstance(event.body, ev.AlertFailed):  # at each retry
                    self._say_once(line)
                elif not (self.node and isinstance(event.body, ev.AttemptSubmitted)):
                    news.append(line)
            if event.seq > self._followed.seq:
                news += self._resume_news(event.body)
                if (
                    self.node
                    and isinstance(event.body, ev.Judged)
                    and code_of(event.body.reason) == "detect.heartbeat_lost"
                ):
                    news.append(Message("platform.restart_node"))
        return news + self._backoff_news()

    def _backoff_news(self) -> list[str]:
        line = backoff_line(self._history, self._config, time.time())
        if not line or self._backed_off == self._history.at:
            return []
        self._backed_off = self._history.at
        return [line]

    def _resume_news(self, body: ev.Body) -> list[str]:
        """The resume, when its check arrives or it trains without one, and again if the result changes."""
        if not isinstance(body, ResumeChecked) and getattr(body, "state", "") not in _PAST_RESUME:
            return []
        if getattr(body, "result", "") == "verified" and self._history.state not in _PAST_RESUME:
            return []  # its first repeated step is yet to be compared
        at = body.at if isinstance(body, ResumeChecked) else self._history.at
        before, line = self._resumes.get(at), join(resume_lines(self._history, at))
        self._resumes[at] = line
        return [line] if line and line != before else []

    def _show(self, news: list[str]) -> None:
        if self._output is not None:
            if self.node:  # each shows its own output, as it would without ciuic
                self._output.only(self.node.member.attempt, self.node.member.name)
            written = self._output.new()
            self._terminal.output([line for line in written.merged if not self._is_trainer_frame(line)])
            if self._delivery:
                # A training outlasts its `| tee`, and a later follower only watches.
                owns = not (self._followed.tail or steps_recorded(self._history))
                self._delivery.poll(self._history.at[0], closed=self._terminal.closed and owns)
            self._terminal.write(sys.stderr, "".join(written.stderr))
            news = [*written.notes, *news]
        for line in self._conditions.after(news):
            self._terminal.say(line)
        if self._output is not None:
            self._terminal.draw(self._progress or self._output.unfinished(), whole=bool(self._progress))

    def _is_trainer_frame(self, line: str) -> bool:
        """Of the built-in trainer's tracebacks only the exception is shown. The log has the frames."""
        self._in_traceback = line.startswith(_TRACEBACK) or (self._in_traceback and line.startswith("  "))
        return self._in_traceback and not self._config.job.command

    def _observe(self) -> bool:
        """Keep the run supervised, and note its progress and problems. True if it has ended without a record."""
        now, config, slurm = time.time(), self._config, None
        if self.supervises:
            self._say_once(self._supervisor.ensure())
        self._say_once(self._unsupervised())
        if os.getpid() == 1:
            reap_orphans(but=(self._supervisor.pid, self.node.member.pid if self.node else 0))
        if self._followed.node_rank and self._supervises:  # only node 0 reads all heartbeats
            return False
        waiting = (
            executor_of(config.job).scheduler and not self._run.attempt(self._history.at[0]).claim.exists()
        )
        if (waiting or not self._supervises) and time.monotonic() >= self._queue_at:
            self._queue_at, slurm = time.monotonic() + _QUEUE_S[1], QueryDeadline(LOOK_S)
        reading = observe(
            self._run, config, self._history, now, time.monotonic(), slurm=slurm, observer=self._observer
        )
        view = view_of(reading, now, supervised=self._supervises)
        if self.node and self._followed.node_rank == 0:
            self.node.leave_if_finished(reading.observation)
        if slurm and waiting:
            self._say_once(situation(view, current_language()))
        self._conditions.note(view)
        self._progress = (
            "" if config.job.command or view.state is not RunState.RUNNING else self._trained(view)
        )
        return not (self._continuation.has_supervisor or self._continuation.pending) and (
            view.state.final or view.verdict.failed
        )

    def _unsupervised(self) -> str:
        """A supervisor holds the lock of each run that it manages. That of another node may not reach this one."""
        run, own = self._run, has_own_supervisor(self._run)
        holder = current_holder(supervisor_root(run))
        foreign = holder and holder.host != socket.gethostname() and executor_of(self._config.job).one_machine
        if foreign and self.supervises and not own:
            return Message("follow.other_host", holder=holder)
        if lock_is_held(run.lock) or (own and holder and not ran_here(holder)):
            self._supervised_at = time.monotonic()
        elif not self._supervises or time.monotonic() - self._supervised_at > _ALONE_S[bool(self.node)]:
            why = displacement(run) if self._continuation.has_supervisor else Message("daemon.disabled")
            if not self._continuation.ours:
                why = Message("follow.not_yours")
            return warning(join([Message("follow.unsupervised"), why]))
        return ""

    def _trained(self, view: RunView) -> str:
        """Step, loss, speed and time left of the built-in trainer."""
        if (trend := read_trend(self._run)) is None:
            return ""
        step = f"{trend.last}/{view.target_step}" if view.target_step else trend.last
        parts = [Message("follow.step", step=step)]
        if trend.loss or trend.loss_nan:
            parts.append(Message("follow.loss", loss=math.nan if trend.loss_nan else trend.loss[-1]))
        if trend.tokens_per_s:
            parts.append(Message("follow.speed", tokens=trend.tokens_per_s[-1]))
        if view.left_s is not None:
            parts.append(Message("follow.time_left", time=duration(view.left_s, current_language())))
        return "   ".join(map(localize, parts))

    def _answer_signals(self) -> None:
        interrupts, continuation = self._followed.interrupts, self._continuation
        if continuation.stopped and not continuation.history.state.final:
            self.code = _SIGNAL + signal.SIGTERM if continuation.signalled else None
            raise typer.Exit(_SIGNAL + signal.SIGTERM)
        if self.node and self.node.exit_code is not None:
            raise typer.Exit(self.node.exit_code)
        if (
            interrupts
            and not self.node
            and interrupts.hung_up
            and not (continuation.pending or interrupts.terminated or self._ends_container)
        ):
            self._answer_interrupts()
            raise typer.Exit(_SIGNAL + signal.SIGHUP)

    def _answer_interrupts(self) -> None:
        interrupts = self._followed.interrupts
        if interrupts is None or interrupts.count == self._answered:
            return
        self._answered = interrupts.count
        if not self._continuation.ours:
            raise KeyboardInterrupt
        if self._answered > 1:
            self._terminal.say(Message("follow.cancelling"))
            outcome = cancel(
                Root(path=self._run.path.parent), self._run, wait_s=_CANCEL_S, say=lambda _: None
            )
            if not outcome.ok or code_of(outcome.text) == "cancel.unrecorded":
                raise ValueError(outcome.text)
            return
        self._terminal.say(Message("follow.pausing"))
        try:
            send(self._run, RequestKind.PAUSE)
        except OSError as error:
            self._terminal.say(plainly(error))

    def _summarize(self) -> RunView:
        now, lang, ciuic = time.time(), current_language(), command_name()
        view = view_of(read(self._run, now, time.monotonic(), slurm=None), now, supervised=self._supervises)
        if self._output is not None and not self._config.job.command and (trained := self._trained(view)):
            self._terminal.output([trained + "\n"])
        faults = view.time.all_faults
        code = "follow.lost_at_least" if any(item.repeated_s is None for item in faults) else "follow.lost"
        figures = [
            progress_line(_facts(view), lang) if view.step else "",
            Message("follow.faults", count=view.failures) if view.failures else "",
            Message(code, seconds=sum(map(seconds_lost, faults))) if faults else "",
        ]
        trained_here = view.state is RunState.COMPLETED and not self._config.job.command
        root = root_option(self._run.path.parent)
        details = f"{ciuic} {'export' if trained_here else 'explain'} {self._run.run_id} {root}".rstrip()
        advice = recommendation(view, ciuic, root)
        can_follow = not executor_of(self._config.job).nodes_join
        if (
            view.state.final and can_follow and code_of(advice) != "view.fix_checkpoint"
        ):  # the others name `resume`
            advice = recommendation(view, ciuic, f"--follow {root}")
        repeats = code_of(advice) == "view.resume" or not self._config.metadata.watched
        if self._by_id and self._continuation.by_sigterm and repeats:
            advice = Message("run_id.repeat")
        for line in (
            join([self._run.run_id, one_line(situation(view, lang), 4 * _LINE_BYTES)], "colon"),
            "   ".join(localize(item) for item in figures if item),
            *speed_lines(speed_output(view)),
            *self._conditions.at_end(view),
            Message("view.next", text=advice or details),
        ):
            if line:
                self._terminal.say(line)
        return view

    def _finish(self, code: int) -> int:
        """Our supervisor still delivers the last alerts and copies."""
        self.code, began = code, time.monotonic()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        holds_machine = self._by_id and (self.node or self._ends_container)
        while self._supervisor.running:
            if (waited_s := time.monotonic() - began) > LOOK_S:
                self._say_once(Message("follow.finishing"))
            time.sleep(0.05)
            for line in self._read_journal():
                self._terminal.say(line)
            sent = not self._history.outbox or waited_s > _ALERTS_S
            if holds_machine and sent and not self._continuation.awaits_copies(waited_s):
                break
            if not self._history.state.final and self._run.config.exists():  # another command has resumed it
                if self.node:
                    break
                self._supervisor.detach()
        for line in self._read_journal():
            self._terminal.say(line)
        return code

    def _say_once(self, message: str) -> None:
        if message and message not in self._said:
            self._said.add(message)
            self._terminal.say(message)


def backoff_line(history: History, config: RunConfig, now: float) -> str:
    """How long the restart is still delayed; empty if too briefly to notice."""
    last = history.generation(*history.at)
    if history.state is not RunState.RECOVERING or not (last and last.failure and last.failed_at):
        return ""
    wait_s = restart_at(history, last.failure, last.failed_at, config.supervisor, now) - now
    waits = wait_s >= _NOTICEABLE_S and not stop_or_go(history, last.failure, config)
    return Message("follow.backoff", time=duration(wait_s)) if waits else ""


def _method_news(before: str, body: ev.ResumeMethodFound) -> list[str]:
    """That a failure would end the run, and the all-clear."""
    if body.method == "none":
        return [Message("resume.no_method", why=body.reason)]
    return [Message("resume.method_found")] if before == "none" else []


def _is_news(body: ev.Body) -> bool:
    if isinstance(body, ev.RequestDone):
        return not body.ok
    if isinstance(body, ev.AlertFailed):  # having no receiver is a fault only if this shell names one
        return bool(body.errcode or not body.permanent or set_in(os.environ))
    waits = isinstance(body, ev.SubmitFailed) and code_of(body.reason) == "run_command.waits_for_variables"
    return isinstance(body, _REPORTED) and not waits  # said only if this command lacks them too


def _facts(view: RunView) -> RunRow:
    return rendered(run_row(view), current_language())
