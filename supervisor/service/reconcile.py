"""The reconcile loop of one run: each `tick` observes, judges, decides, acts and delivers alerts.

Nothing that a decision needs lives here only: this object can be thrown away at any line and made again.
"""

import os
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from contract.config import RunConfig, read_resolved
from contract.files import FileLock
from contract.journaling import events as ev
from contract.journaling.history import History
from contract.journaling.journal import JournalReader
from contract.journaling.replay import fold
from contract.layout import RunDir
from contract.messages import Message, code_of
from contract.messages.compose import because
from contract.protocol.requests import remove_request
from contract.states import JobState, VerdictKind
from supervisor.adapters.adoption import LostJob, beginning, displacement
from supervisor.adapters.copiers import Copiers, LastCopies, made
from supervisor.adapters.disk import is_disk_error
from supervisor.adapters.executor import Hands
from supervisor.adapters.journal import JournalWriter
from supervisor.adapters.leadership import AnyLeadership, OvertakenError
from supervisor.adapters.queues import Queues, job_id_of, recorded_end
from supervisor.adapters.readers.code_changes import CodeChanges
from supervisor.adapters.readers.evidence import evidence_news
from supervisor.adapters.readers.kill_probe import KillProbe
from supervisor.adapters.readers.profiles import profile_news
from supervisor.adapters.readers.rundir import Observer
from supervisor.adapters.watcher import Watcher
from supervisor.core.alerting import warnings
from supervisor.core.alerting.code import code_alert
from supervisor.core.alerting.digest import digests
from supervisor.core.detect.judge import judge
from supervisor.core.messages.labels import verdict_label
from supervisor.core.model import actions as do
from supervisor.core.model._dating import dated
from supervisor.core.model.context import with_recorded_resume
from supervisor.core.model.observation import JobLook, Neighbour, Observation
from supervisor.core.model.serialization import judgement
from supervisor.core.model.verdict import Verdict
from supervisor.core.policy import (
    notices,
    observed_events,
    replication,
    resuming,
    slurm_polling,
    storm,
    suspensions,
)
from supervisor.core.policy.case import Case
from supervisor.core.policy.commands import requests
from supervisor.core.policy.decide import decide
from supervisor.core.policy.guards import allowed, complete, ended, judged, over, wished
from supervisor.core.policy.slurm_polling import waits_for_queue
from supervisor.core.policy.tick_interval import SHORTEST_S, tick_interval, training_at
from supervisor.notify.dispatcher import Mail
from supervisor.service.full_disk import DiskWatch
from supervisor.view.effective_state import kept_true, state_seen
from supervisor.view.snapshot import Shown
from supervisor.view.unmanaged import Onlooker

_BACKOFF_MAX_S = 60.0
_TELL_AFTER = 3  # rounds that broke in a row before people are told
_CREATION_S = 5.0
_DIGESTS_S = 2 * 86_400.0
_CHECK_S = 1.0  # between two looks at a run that sleeps or is locked by somebody else


@dataclass(frozen=True, kw_only=True)
class World:
    """What all runs of one supervisor share. `clock`: UTC seconds; `monotonic`: this process's own clock."""

    leadership: AnyLeadership
    queues: Queues
    mail: Mail
    say: Callable[[str], None]
    clock: Callable[[], float]
    monotonic: Callable[[], float]
    watcher: Watcher = field(default_factory=Watcher)
    regain: Callable[[], None] = lambda: None
    """Called before what all runs share is used: waits for a turn where a slow read has cost this run its own."""
    version: str = ""
    histories: Callable[[], Iterable[History]] = tuple  # of all its runs


@dataclass(kw_only=True)
class _Active:
    """What we hold while we hold the run's lock."""

    lock: FileLock
    config: RunConfig
    book: JournalWriter
    observer: Observer
    hands: Hands
    copiers: Copiers
    copying: bool = True  # whether a run that is over still waits for its last copies
    complete: bool = False  # whether there has been a complete look (rule 1)
    sentence: str = ""


class Supervision:
    """One run. `due_at` is when `tick` wants to be called next (monotonic)."""

    def __init__(self, run: RunDir, world: World) -> None:
        self.run = run
        self.due_at = 0.0
        self.recovering = False  # whether `due_at` is early because a recovery is moving
        self._kills = KillProbe(run)
        self._seen_at = world.monotonic()
        self.looked = False  # whether everything due has been done once, or there is nothing to do
        self._world = world
        self._active: _Active | None = None
        self._reader = JournalReader(run.journal)
        self._history = History()
        self._last_copies = LastCopies(run)
        self._code = CodeChanges(run)
        self._lost_job = LostJob(run, world.queues)
        self._disk = DiskWatch(run, world.mail, world.clock, world.monotonic)
        self._broken = 0
        self._said = ""
        self.shown: Shown | None = None  # the last look, for whoever shows it
        self._config: RunConfig | None = None  # of a run that is over: read once
        self._onlooker: Onlooker | None = None
        self._last_known: tuple[RunConfig, History] | None = None  # outlasts a deletion of the directory

    @property
    def broken(self) -> bool:
        """Whether the rounds of this run fail again and again."""
        return self._broken >= _TELL_AFTER or self._disk.suspended

    @property
    def resting(self) -> bool:
        """Whether nothing is left to do for now, but perhaps to tell what is held back by quiet hours or a silence."""
        active = self._active
        if active is None:
            return not self._disk.suspended or ended(self._history)
        history = active.book.history
        held = self._world.mail.held(active.book, active.config.alerts.receivers, self._world.clock())
        return ended(history) and held and not active.copying

    @property
    def history(self) -> History:
        return self._active.book.history if self._active else self._history

    @property
    def active(self) -> bool:
        """Whether we hold the run's lock."""
        return self._active is not None

    @property
    def _copying(self) -> bool:
        return self._active is not None and self._active.copying

    @property
    def training_nodes(self) -> int:
        """Nodes on which a worker could be killed now."""
        active = self._active
        return active.config.job.nodes if active and training_at(active.book.history) else 0

    def probe(self) -> None:
        """Between two rounds: bring the next one forward if a worker was killed."""
        at = training_at(self.history)
        if at is not None and self._kills.killed(*at):
            # Not at once: workers that were killed together belong in one verdict.
            self.due_at = min(self.due_at, self._world.monotonic() + SHORTEST_S)

    def tick(self) -> None:
        """One round. A run that breaks is put off and told; it never stops the others."""
        self.recovering = False
        try:
            self._round_or_watch()
            self._broken = 0
        except OvertakenError:
            raise
        except (
            Exception
        ) as error:  # the one catch-all: what broke is this run's round, and we do not know what
            self._broken += 1
            self._put_off(error)

    def release(self) -> None:
        """Let go of the run; its job goes on."""
        if self._active is None:
            return
        self._read_afresh()  # not the book's: the file may have been replaced
        self._active.copiers.close()
        self._world.mail.leave(self.run.run_id)
        self._active.book.close()
        self._active.observer.close()
        self._active.lock.release()
        self._active = None
        self._world.queues.forget(self.run)

    def _read_afresh(self) -> None:
        self._reader = JournalReader(self.run.journal)
        self._history = fold(self._reader.new())
        self._lost_job = LostJob(self.run, self._world.queues)

    def _round_or_watch(self) -> None:
        try:
            self._round()
        except OSError as error:
            if not is_disk_error(error):
                raise
            self.release()
            self.due_at = self._world.monotonic() + _CHECK_S
            self.shown = self._disk.watch(error, self._history, self._job)
            self._say_once(Message("disk.status", problem=self.shown.disk_problem))
            self._world.regain()
            self._disk.deliver()
            self.looked = not self._disk.delivering

    def _round(self) -> None:
        if self._active is None:
            self.due_at = self._world.monotonic() + _CHECK_S
            self._active = self._take_up()
            if self._active is None:
                return
        active = self._active
        self.due_at = self._world.monotonic() + active.config.supervisor.tick_s
        self._disk.check()
        self._look_and_act(active)
        self._last_known = active.config, active.book.history
        self._disk.tell_all_clear(active.book, active.config)
        self._world.regain()
        self._world.mail.deliver(active.book, active.config.alerts.receivers, self._world.clock())
        if active.book.error is not None and is_disk_error(active.book.error):
            raise active.book.error
        if self._settled(active):
            self._say_once(Message("daemon.released"))
            self.release()
        else:
            self._hurry(active)

    def _hurry(self, active: _Active) -> None:
        tick_s = active.config.supervisor.tick_s
        interval_s = tick_interval(active.book.history, tick_s, self._world.clock())
        self.recovering = interval_s < tick_s
        self.due_at = min(self.due_at, self._world.monotonic() + interval_s)

    # --- taking up and letting go

    def _take_up(self) -> _Active | None:
        """Take the run's lock, if the run needs care and nobody else has it."""
        if (reason := self._not_ours()) or not self._needs_care() or (reason := displacement(self.run)):
            self._say_once(reason)
            self.looked = True
            self._look_on()
            return None
        new = not self._history.attempts and not self._lost_job.alive
        if new and self._world.monotonic() - self._seen_at < _CREATION_S:
            return None  # `submit` is about to take the lock and hand in the first attempt
        self._world.regain()
        self._world.leadership.check()
        if obstacle := self._world.leadership.obstacle:
            raise obstacle.with_traceback(None)
        self._disk.check(now=True)
        lock = FileLock(self.run.lock)
        if not lock.acquire(f"supervisor, pid {os.getpid()}, epoch {self._world.leadership.epoch}\n"):
            self._say_once(Message("daemon.locked"))
            return None
        try:
            return self._open(lock)
        except BaseException:
            lock.release()
            self._read_afresh()
            raise

    def _open(self, lock: FileLock) -> _Active:
        config = read_resolved(self.run.config)
        world = self._world
        book = JournalWriter(
            self.run,
            clock=world.clock,
            epoch=world.leadership.epoch,
            guard=world.leadership.check,
            beginning=None
            if self._history.run and self.run.journal.exists()
            else beginning(self.run, config),
        )
        if config.passed_over:
            known = ", ".join(config.passed_over)
            world.say(Message("daemon.ignored_settings", run=self.run.run_id, keys=known))
        for problem in book.problems:
            world.say(Message("daemon.skipped_line", run=self.run.run_id, problem=problem))
        hands = Hands(
            book=book,
            config=config,
            queue=world.queues.client(config),
            clock=world.monotonic,
            say=self._say,
        )
        try:
            world.regain()
            self._disk.resume(book)
            world.mail.join(book, config.alerts.receivers)
            book.append(
                ev.SupervisorStarted(host=os.uname().nodename, pid=os.getpid(), version=world.version)
            )
            self._lost_job.adopt(book, self._say)
        except BaseException:
            world.mail.leave(self.run.run_id)
            book.close()
            raise
        copiers = Copiers(self.run, world.leadership.epoch, config.alerts.secrets, self._say)
        return _Active(
            lock=lock,
            config=config,
            book=book,
            observer=Observer(self.run, watcher=world.watcher),
            hands=hands,
            copiers=copiers,
        )

    def _not_ours(self) -> str:
        """Why this run is not for us, "" when it is."""
        owner = self.run.path.stat().st_uid
        if owner != os.getuid():
            return Message("daemon.other_owner", owner=owner, uid=os.getuid())
        self._history = fold(self._reader.new(), self._history)
        trouble = self._lost_job.obstacle(self._history)
        return Message("policy.unmanaged", reason=trouble) if trouble else ""

    def _needs_care(self) -> bool:
        """Judged from a reading that takes no lock and writes nothing."""
        history = self._history
        waiting = self.run.requests.is_dir() and any(self.run.requests.glob("*.json"))
        if waiting or self._lost_job.alive or self._disk.suspended:
            return True
        if over(history):
            recent = 0 <= self._world.clock() - history.state_at < replication.LINGER_S
            return (recent and self._last_copies.missing()) or self._digest_waits(history)
        watched = read_resolved(self.run.config).metadata.watched
        if not watched:
            self._say_once(Message("daemon.disabled"))
        return watched

    def _digest_waits(self, history: History) -> bool:
        """Whether a run that is over still belongs into a daily digest."""
        now = self._world.clock()
        if not history.state.final or now - history.state_at > _DIGESTS_S:
            return False
        if self._config is None:
            self._config = read_resolved(self.run.config)
        nothing = Observation(attempt=0, generation=0, job=JobLook(state=JobState.UNKNOWN))
        return bool(digests(history, nothing, self._config, now))

    def _look_on(self) -> None:
        """At a run that is left alone and goes on."""
        over = self.shown is not None and self.shown.state is not None and self.shown.state.final
        if not self._history.state.final and not over:
            self._onlooker = self._onlooker or Onlooker(self.run)
            self.shown = self._onlooker.look(self._world.clock(), self._world.monotonic())

    def _settled(self, active: _Active) -> bool:
        history = active.book.history
        if any(self.run.requests.glob("*.json")):
            return False
        if not active.config.metadata.watched:
            newest = history.newest
            submitted = newest is None or newest.ended is None or history.state.final
            return submitted and not history.outbox
        return over(history) and not active.copying

    # --- the round

    def _look_and_act(self, active: _Active) -> None:
        observation = self._observe(active)
        book = active.book
        book.date = partial(dated, observation=observation, now=self._world.clock())
        self._record_news(active, observation)
        now = self._world.clock()
        if (missed := observed_events.recovered(book.history, observation, now)) and missed.happened_at:
            book.append(missed)  # before a failure that may have followed it
        verdict = judge(observation, book.history, active.config, now)
        self._tell_the_log(active, observation, verdict)
        if verdict.failed and not judged(book.history, observation):
            self._disk.check(now=True)  # a restart on a full disk would only use up the budget
            book.append(judgement(observation, verdict))
        if notices.is_new(book.history, verdict):
            book.append(judgement(observation, verdict))
        completed = verdict.kind is VerdictKind.COMPLETED and not book.history.state.final
        recovered = observed_events.recovered(book.history, observation, now, completed=completed)
        if recovered is not None:
            book.append(recovered)
        config = wished(active.config, book.history, observation)
        if active.complete:
            active.hands.again()
        # Read afresh: what was just journalled must not lie in the future of the decision.
        actions = decide(book.history, observation, verdict, config, self._world.clock())
        self.shown = Shown(
            at=now,
            observation=observation,
            verdict=verdict,
            actions=tuple(actions),
            config=config,
            state=None if kept_true(config) else state_seen(book.history, observation, verdict, config, now),
        )
        for action in allowed(actions, observation, complete=active.complete):
            if isinstance(action, do.Wait) and code_of(action.reason) in {
                "policy.storm_delay",
                "policy.storm_busy",
            }:
                self._say_once(Message("daemon.storm"))
            active.hands.carry_out(action)
        active.config = active.hands.config  # a request may have changed it
        case = Case(
            history=book.history,
            observation=observation,
            verdict=verdict,
            config=active.config,
            now=self._world.clock(),
        )
        if waits_for_queue(case):
            self._world.queues.hurry()
        self._copy(active, case)
        self.looked = active.complete

    def _record_news(self, active: _Active, observation: Observation) -> None:
        """What has come about by itself since the last look."""
        book = active.book
        for request in requests.come(book.history, observation.requests):
            book.append(request)
        for body in observed_events.news(book.history, observation):
            book.append(body)
        for body in resuming.news(book.history, observation, active.config):
            book.append(body)
        for body in slurm_polling.news(book.history, observation):
            book.append(body)
        for body in suspensions.news(book.history, observation, self._world.clock()):
            book.append(body)
        for body in notices.over(book.history, observation, active.config):
            book.append(body)
        for kept in evidence_news(self.run, book.history, observation, active.config, self._world.clock()):
            book.append(kept)
        for change in self._code.new(book.history):
            active.hands.carry_out(do.Tell(alert=code_alert(book.history, change)))
            book.append(change)
        for profiled in profile_news(self.run, book.history, observation, active.config):
            book.append(profiled)

    def _copy(self, active: _Active, case: Case) -> None:
        """Checkpoints to other places, by processes of their own: a slow place holds nothing up here."""
        active.copying = active.copying and bool(made(active.config))
        if not active.complete or not made(active.config):
            return
        self._world.leadership.check()
        active.copiers.tend(replication.due(case))
        active.copying = replication.pending(case)

    def _job(self, config: RunConfig, history: History, attempt: int) -> JobLook:
        recorded, job_id = recorded_end(history, attempt), job_id_of(history, attempt)
        self._world.regain()
        return recorded or self._world.queues.look(self.run, config, attempt, job_id)

    def _observe(self, active: _Active) -> Observation:
        history = active.book.history
        job = partial(self._job, active.config, history)
        observation = active.observer.look(active.config, job, self._world.monotonic())
        observation = with_recorded_resume(observation, history, active.config)
        self._world.regain()
        active.complete = active.complete or complete(observation)
        open_requests = tuple(item for item in observation.requests if item.id not in active.book.answered)
        for request in observation.requests:
            if request.id in active.book.answered:  # answered before a crash that kept us from removing it
                remove_request(self.run, request.id)
        return replace(observation, requests=open_requests, neighbours=self._neighbours(history))

    def _neighbours(self, history: History) -> tuple[Neighbour, ...]:
        """The other runs that have failed, as long as this one has something to restart."""
        if history.open_failure is None:
            return ()
        now = self._world.clock()
        found = (storm.neighbour(item, now) for item in self._world.histories() if item.run != history.run)
        return tuple(item for item in found if item is not None)

    # --- words

    def _tell_the_log(self, active: _Active, observation: Observation, verdict: Verdict) -> None:
        """One line when the picture changes, not one a tick (the numbers in it move all the time)."""
        key = f"{verdict.kind} {observation.attempt} {observation.generation} {observation.problems}"
        if key != active.sentence:
            active.sentence = key
            self._say(
                Message(
                    "daemon.verdict",
                    attempt=observation.attempt,
                    generation=observation.generation,
                    verdict=verdict_label(verdict.kind, verdict.reason),
                    reason=verdict.reason,
                )
            )
            for problem in observation.problems:
                self._say(Message("detect.unreadable", reason=problem))

    def _put_off(self, error: Exception) -> None:
        self.looked = False  # something is left to do, though nothing is held until then
        wait = min(_BACKOFF_MAX_S, 2.0 ** (self._broken - 1))
        self.due_at = self._world.monotonic() + wait
        where = traceback.extract_tb(error.__traceback__)[-1]
        what = because(type(error).__name__, str(error))
        place = f"{Path(where.filename).name}:{where.lineno}"
        self._say(Message("daemon.reconcile_failed", location=place, error=what, seconds=wait))
        if self._broken >= _TELL_AFTER:
            self._tell_people(what)
        self.release()

    def _tell_people(self, what: str) -> None:
        """Through the journal, if that still works; the log has it in any case."""
        active = self._active
        if active is None:
            return
        try:
            alert = warnings.broken(active.book.history, what)
            if alert is not None:
                active.hands.carry_out(do.Tell(alert=alert))
        except OvertakenError:
            raise
        except Exception as error:  # what broke the round may break this too
            self._say(Message("daemon.alert_failed", type=type(error).__name__, error=error))

    def _say(self, text: str) -> None:
        self._world.say(because(self.run.run_id, text))

    def _say_once(self, text: str) -> None:
        if text and text != self._said:
            self._say(text)
        self._said = text or self._said
