"""The reconcile loop of one run: each `tick` observes, judges, decides, acts and delivers alerts.

Decisions depend only on the run directory and the scheduler, so the state here can be discarded at any point.
"""

import os
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.config import RunConfig, read_resolved
from ciuic.config.receivers import in_effect
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.requests import remove_request
from ciuic.formats.run_id import has_own_supervisor
from ciuic.messages import Message, code_of
from ciuic.messages.compose import because
from ciuic.slurm.submission.create import beginning
from ciuic.states import JobState, RunState, VerdictKind
from ciuic.supervisor.adapters.adoption import LostJob, displacement
from ciuic.supervisor.adapters.copiers import Copiers, LastCopies, made
from ciuic.supervisor.adapters.disk import is_disk_error
from ciuic.supervisor.adapters.executor import ActionExecutor
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.leadership import AnyLeadership, OvertakenError
from ciuic.supervisor.adapters.queues import Queues, job_id_of, recorded_end
from ciuic.supervisor.adapters.readers.evidence import evidence_events
from ciuic.supervisor.adapters.readers.kill_probe import KillProbe
from ciuic.supervisor.adapters.readers.profiles import profile_events
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.adapters.watcher import Watcher
from ciuic.supervisor.core.alerting import warnings
from ciuic.supervisor.core.alerting.digest import digests
from ciuic.supervisor.core.alerting.variables import lost_alerts
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.labels import verdict_label
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.context import JudgeInput, launched_ranks, with_recorded_resume
from ciuic.supervisor.core.model.dating import dated
from ciuic.supervisor.core.model.observation import Neighbour, Observation, QueueReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import (
    notices,
    observed_events,
    replication,
    resuming,
    slurm_polling,
    storm,
    suspensions,
)
from ciuic.supervisor.core.policy import warnings as _warnings
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands import requests
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.guards import allowed, complete, ended, judged, over, wished
from ciuic.supervisor.core.policy.slurm_polling import waits_for_queue
from ciuic.supervisor.core.policy.tick_interval import SHORTEST_S, tick_interval, training_at
from ciuic.supervisor.core.policy.unmanaged import decide_unmanaged, is_tolerated
from ciuic.supervisor.notify.dispatcher import AlertDispatcher
from ciuic.supervisor.notify.webhooks import webhook_for
from ciuic.supervisor.service.full_disk import DiskWatch
from ciuic.supervisor.view.effective_state import state_seen
from ciuic.supervisor.view.last_poll import PollResult
from ciuic.supervisor.view.unmanaged import shown_by_files
from ciuic.system.errors import warning
from ciuic.system.files import FileLock
from ciuic_hook.shared.saves.ownership import owner_of

_BACKOFF_MAX_S = 60.0
_ALERT_AFTER = 3  # consecutive failed iterations
_CREATION_S = 5.0
_DIGESTS_S = 2 * 86_400.0
_CHECK_S = 1.0  # between two polls of a run that is unmanaged or locked by somebody else
_STORM_REASONS = frozenset({"policy.storm_delay", "policy.storm_busy"})


@dataclass(frozen=True, kw_only=True)
class SharedServices:
    """The services that all runs of one supervisor share. `clock`: UTC seconds; `monotonic`: this process's."""

    leadership: AnyLeadership
    queues: Queues
    alerts: AlertDispatcher
    say: Callable[[str], None]
    clock: Callable[[], float]
    monotonic: Callable[[], float]
    watcher: Watcher = field(default_factory=Watcher)
    reacquire_turn: Callable[[], None] = lambda: None
    """Call before using a shared part: reacquires the lock that an iteration loses when it blocks too long."""
    version: str = ""
    histories: Callable[[], Iterable[History]] = tuple  # of all its runs
    dedicated: bool = False  # the leadership is that of one run's own supervisor
    submits: bool = True  # whether new attempts may start from this process


@dataclass(kw_only=True)
class _Managed:
    """The resources that are open while this supervisor holds the run's lock."""

    lock: FileLock
    config: RunConfig
    journal: JournalWriter
    observer: Observer
    executor: ActionExecutor
    copiers: Copiers
    copying: bool = True  # whether a run that is over still waits for its last copies
    complete: bool = False  # whether there has been a complete observation (rule 1)
    logged_verdict: str = ""
    adopted: int = 0  # the newest ended attempt whose unrecorded checkpoints were looked for


class RunReconciler:
    """Reconciles one run, and acts on it only while it holds its lock. `tick` is due at `due_at` (monotonic)."""

    def __init__(self, run: RunDir, services: SharedServices) -> None:
        self.run = run
        self.due_at = 0.0
        self.recovering = False  # whether `due_at` is early because a recovery is moving
        self._kills = KillProbe(run)
        self._seen_at = services.monotonic()
        self.looked = False  # whether everything due has been done once, or there is nothing to do
        self._services = services
        self._active: _Managed | None = None
        self._reader = JournalReader(run.journal)
        self._history = History()
        self._last_copies = LastCopies(run)
        self._lost_job = LostJob(run, services.queues)
        self._disk = DiskWatch(run, services.alerts, services.clock, services.monotonic)
        self._failures = 0
        self._last_logged = ""
        self.shown: PollResult | None = None  # the last iteration, for the dashboard and the metrics
        self._config: RunConfig | None = None  # of a run that is over
        self._onlooker: Observer | None = None
        self._last_known: tuple[RunConfig, History] | None = None  # outlasts a deletion of the directory

    @property
    def broken(self) -> bool:
        """Whether this run's iterations keep failing."""
        return self._failures >= _ALERT_AFTER or self._disk.suspended

    @property
    def resting(self) -> bool:
        """Whether nothing is left to do for now, except to send alerts that are muted by quiet hours or a silence."""
        active = self._active
        if active is None:
            return not self._disk.suspended or ended(self._history)
        history = active.journal.history
        held = self._services.alerts.held(
            active.journal, active.config.alerts.receivers, self._services.clock()
        )
        return ended(history) and held and not active.copying

    @property
    def history(self) -> History:
        return self._active.journal.history if self._active else self._history

    @property
    def active(self) -> bool:
        """Whether we hold the run's lock."""
        return self._active is not None

    @property
    def copying(self) -> bool:
        return self._active is not None and self._active.copying

    @property
    def training_nodes(self) -> int:
        """Nodes on which a worker could be killed now."""
        active = self._active
        return active.config.job.nodes if active and training_at(active.journal.history) else 0

    def probe(self) -> None:
        """Between two iterations: bring the next one forward if a worker was killed, or all have failed."""
        at = training_at(self.history)
        ranks = launched_ranks(self.shown.observation) if self.shown else 0
        if at is not None and self._kills.killed(*at, ranks):
            # Not at once: workers that were killed together belong in one verdict.
            self.due_at = min(self.due_at, self._services.monotonic() + SHORTEST_S)

    def tick(self) -> None:
        """Run one iteration. An error delays this run and is reported; it never stops other runs."""
        self.recovering = False
        try:
            self._reconcile_or_watch_disk()
            self._failures = 0
        except OvertakenError:
            raise
        except Exception as error:  # of any kind: the other runs must go on
            self._failures += 1
            self._back_off(error)

    def release(self) -> None:
        """Release the run's lock. Its job continues."""
        if self._active is None:
            return
        self._reload_journal()  # the file may have been replaced
        self._active.copiers.close()
        self._services.alerts.leave(self.run.run_id)
        self._active.journal.close()
        self._active.observer.close()
        self._active.lock.release()
        self._active = None
        self._services.queues.forget(self.run)

    def _reload_journal(self) -> None:
        self._reader = JournalReader(self.run.journal)
        self._history = fold(self._reader.new())
        self._lost_job = LostJob(self.run, self._services.queues)

    def _reconcile_or_watch_disk(self) -> None:
        try:
            self._reconcile()
        except OSError as error:
            if not is_disk_error(error):
                raise
            self.release()
            self.due_at = self._services.monotonic() + _CHECK_S
            self.shown = self._disk.watch(error, self._history, self._job)
            self._log_once(Message("disk.status", problem=self.shown.disk_problem))
            self._services.reacquire_turn()
            self._disk.deliver()
            self.looked = not self._disk.delivering

    def _reconcile(self) -> None:
        if self._active is None:
            self.due_at = self._services.monotonic() + _CHECK_S
            self._active = self._acquire()
            if self._active is None:
                return
        active = self._active
        self.due_at = self._services.monotonic() + active.config.supervisor.tick_s
        self._disk.check()
        observation = self._observe(active)
        self._record_events(active, observation)
        now = self._services.clock()
        verdict = self._judge(active, observation, now)
        if active.complete:
            active.executor.retry_cancel()
        actions = self._decide(active, observation, verdict, now)
        self._act(active, observation, verdict, actions)
        self._last_known = active.config, active.journal.history
        self._disk.tell_all_clear(active.journal, active.config)
        self._services.reacquire_turn()
        self._services.alerts.deliver(active.journal, active.config.alerts.receivers, self._services.clock())
        if active.journal.error is not None and is_disk_error(active.journal.error):
            raise active.journal.error
        if self._settled(active):
            if active.journal.history.state is RunState.COMPLETED:
                self._adopt_checkpoints(active, completed=True)
            self._log_once(Message("daemon.released"))
            self.release()
        else:
            self._shorten_interval(active)

    def _shorten_interval(self, active: _Managed) -> None:
        tick_s = active.config.supervisor.tick_s
        interval_s = tick_interval(active.journal.history, tick_s, self._services.clock())
        self.recovering = interval_s < tick_s
        self.due_at = min(self.due_at, self._services.monotonic() + interval_s)

    # --- acquiring the run

    def _acquire(self) -> _Managed | None:
        """Take the run's lock, if the run needs management and nobody else has it."""
        if (
            (reason := self._why_unmanaged())
            or not self._needs_management()
            or (reason := displacement(self.run))
        ):
            self._log_once(reason)
            self.looked = True
            self._observe_unmanaged()
            return None
        new = not self._history.attempts and not self._lost_job.alive
        if new and self._services.monotonic() - self._seen_at < _CREATION_S:
            return None  # `submit` is about to take the lock and submit the first attempt
        self._services.reacquire_turn()
        self._services.leadership.check()
        if obstacle := self._services.leadership.obstacle:
            raise obstacle.with_traceback(None)
        self._disk.check(now=True)
        lock = FileLock(self.run.lock)
        if not lock.acquire(f"supervisor, pid {os.getpid()}, epoch {self._services.leadership.epoch}\n"):
            self._log_once(Message("daemon.locked"))
            return None
        try:
            return self._open(lock)
        except BaseException:
            lock.release()
            self._reload_journal()
            raise

    def _open(self, lock: FileLock) -> _Managed:
        config = read_resolved(self.run.config)
        services = self._services
        journal = JournalWriter(
            self.run,
            clock=services.clock,
            epoch=services.leadership.epoch,
            guard=services.leadership.check,
            beginning=None
            if self._history.run and self.run.journal.exists()
            else beginning(self.run.run_id, config),
        )
        if config.passed_over:
            known = ", ".join(config.passed_over)
            services.say(Message("daemon.ignored_settings", run=self.run.run_id, keys=known))
        for problem in journal.problems:
            services.say(Message("daemon.skipped_line", run=self.run.run_id, problem=problem))
        executor = ActionExecutor(
            journal=journal,
            config=config,
            queue=services.queues.client(config),
            clock=services.monotonic,
            say=self._log,
        )
        try:
            services.reacquire_turn()
            self._disk.resume(journal)
            services.alerts.join(journal, config.alerts.receivers)
            self._announce(journal, config)
            self._lost_job.adopt(journal, self._log)
        except BaseException:
            services.alerts.leave(self.run.run_id)
            journal.close()
            raise
        copiers = Copiers(self.run, services.leadership.epoch, config.alerts.secrets, self._log)
        return _Managed(
            lock=lock,
            config=config,
            journal=journal,
            observer=Observer(self.run, watcher=services.watcher),
            executor=executor,
            copiers=copiers,
        )

    def _announce(self, journal: JournalWriter, config: RunConfig) -> None:
        receivers, host = in_effect(config.alerts.receivers), os.uname().nodename
        names = tuple(item.key_env for item in receivers if not webhook_for(item, os.environ).problem)
        journal.append(
            ev.SupervisorStarted(host=host, pid=os.getpid(), version=self._services.version, variables=names)
        )
        if (lost := lost_alerts(journal.history, config)) or "alerts" in journal.history.warnings:
            journal.append(Warned(topic="alerts", reason=lost))
            self._log_once(lost and warning(lost))

    def _why_unmanaged(self) -> str:
        """Why this supervisor must not manage the run, or ""."""
        if (owner := owner_of(self.run.path)) != os.getuid():
            return Message("daemon.other_owner", owner=owner, uid=os.getuid())
        self._history = fold(self._reader.new(), self._history)
        if not self._services.dedicated and has_own_supervisor(self.run):
            return Message("run_id.own_supervisor")
        trouble = self._lost_job.obstacle(self._history)
        return Message("policy.unmanaged", reason=trouble) if trouble else ""

    def _needs_management(self) -> bool:
        """Judged from a reading that takes no lock and writes nothing."""
        history = self._history
        waiting = self.run.requests.is_dir() and any(self.run.requests.glob("*.json"))
        if waiting or self._lost_job.alive or self._disk.suspended:
            return True
        if over(history):
            if 0 <= self._services.clock() - history.state_at < replication.LINGER_S:
                self._config = read_resolved(self.run.config)
                return self._last_copies.missing(self._config) or self._digest_waits(history)
            return self._digest_waits(history)
        watched = self._services.dedicated or read_resolved(self.run.config).metadata.watched
        if not watched:
            self._log_once(Message("daemon.disabled"))
        return watched

    def _digest_waits(self, history: History) -> bool:
        """Whether a run that is over still belongs into a daily digest."""
        now = self._services.clock()
        if not history.state.final or now - history.state_at > _DIGESTS_S:
            return False
        if self._config is None:
            self._config = read_resolved(self.run.config)
        nothing = Observation(attempt=0, generation=0, job=QueueReading(state=JobState.UNKNOWN))
        return bool(digests(history, nothing, self._config, now))

    def _observe_unmanaged(self) -> None:
        """Keep `shown` current for an unmanaged run that has not ended."""
        over = self.shown is not None and self.shown.state is not None and self.shown.state.final
        if has_own_supervisor(self.run):
            self.shown = None  # its state changes without us; readers refresh a run that has no snapshot
        elif not self._history.state.final and not over:
            self._onlooker = self._onlooker or Observer(self.run)
            self.shown = shown_by_files(
                self.run, self._services.clock(), self._services.monotonic(), self._onlooker
            )

    def _settled(self, active: _Managed) -> bool:
        history = active.journal.history
        if any(self.run.requests.glob("*.json")):
            return False
        if not (self._services.dedicated or active.config.metadata.watched):
            newest = history.newest
            submitted = newest is None or newest.ended is None or history.state.final
            return submitted and not history.outbox
        return over(history) and not active.copying

    def _only_continues(self, active: _Managed) -> bool:
        return self._services.dedicated and not active.config.managed

    # --- one iteration

    def _observe(self, active: _Managed) -> Observation:
        history = active.journal.history

        def job(attempt: int) -> QueueReading:
            found = self._job(active.config, history, attempt)
            if found.state.ended and active.adopted < attempt:
                self._adopt_checkpoints(active)
                active.adopted = attempt
            return found

        observation = active.observer.poll(active.config, job, self._services.monotonic())
        observation = with_recorded_resume(observation, history, active.config)
        self._services.reacquire_turn()
        active.complete = active.complete or complete(observation)
        open_requests = tuple(item for item in observation.requests if item.id not in active.journal.answered)
        for request in observation.requests:
            if request.id in active.journal.answered:  # answered before a crash that kept us from removing it
                remove_request(self.run, request.id)
        return replace(observation, requests=open_requests, neighbours=self._neighbours(history))

    def _adopt_checkpoints(self, active: _Managed, *, completed: bool = False) -> None:
        """Those that the agents of an ended job could not record. No later agent may follow."""
        try:
            if active.config.job.command:
                Ledger(self.run).adopt(active.config, completed=completed)
        except OSError as error:
            if is_disk_error(error):
                raise
            self._log(Message("resume.keeper_failed", error=str(error)))

    def _neighbours(self, history: History) -> tuple[Neighbour, ...]:
        """The other runs that have failed, as long as this one has something to restart."""
        if history.open_failure is None:
            return ()
        now = self._services.clock()
        found = (storm.neighbour(item, now) for item in self._services.histories() if item.run != history.run)
        return tuple(item for item in found if item is not None)

    def _record_events(self, active: _Managed, observation: Observation) -> None:
        """Journal the requests and changes that have appeared since the last iteration."""
        journal = active.journal
        journal.date = partial(dated, observation=observation, now=self._services.clock())
        for request in requests.request_events(journal.history, observation.requests):
            journal.append(request)
        for body in observed_events.new_events(journal.history, observation):
            journal.append(body)
        for body in resuming.new_events(journal.history, observation, active.config):
            journal.append(body)
        for body in slurm_polling.new_events(journal.history, observation):
            journal.append(body)
        for body in suspensions.new_events(journal.history, observation, self._services.clock()):
            journal.append(body)
        look = JudgeInput(
            observation=observation, history=journal.history, config=active.config, now=self._services.clock()
        )
        for body in (*notices.over(journal.history, observation, active.config), *_warnings.new_events(look)):
            journal.append(body)
        for kept in evidence_events(
            self.run, journal.history, observation, active.config, self._services.clock()
        ):
            journal.append(kept)
        for profiled in profile_events(self.run, journal.history, observation, active.config):
            journal.append(profiled)

    def _judge(self, active: _Managed, observation: Observation, now: float) -> Verdict:
        """Classify the observation, and journal a new failure, notice or recovery."""
        journal = active.journal
        if (missed := observed_events.recovered(journal.history, observation, now)) and missed.happened_at:
            journal.append(missed)  # before a failure that may have followed it
        verdict = judge(observation, journal.history, active.config, now)
        self._log_verdict(active, observation, verdict)
        tolerated = self._only_continues(active) and is_tolerated(verdict, observation)
        if verdict.failed and not tolerated and not judged(journal.history, observation):
            self._disk.check(now=True)  # a restart on a full disk would only use up the budget
            journal.append(judgement(observation, verdict))
        if notices.is_new(journal.history, verdict):
            journal.append(judgement(observation, verdict))
        completed = verdict.kind is VerdictKind.COMPLETED and not journal.history.state.final
        recovered = observed_events.recovered(journal.history, observation, now, completed=completed)
        if recovered is not None:
            journal.append(recovered)
        return verdict

    def _decide(
        self, active: _Managed, observation: Observation, verdict: Verdict, now: float
    ) -> Iterable[do.Action]:
        """The actions that may be executed now. All decided ones are published in `shown`."""
        journal = active.journal
        config = wished(active.config, journal.history, observation)
        # Read the clock again: what was just journalled must not lie in the future of the decision.
        history, later = journal.history, self._services.clock()
        if self._only_continues(active):
            case = DecisionInput(
                history=history, observation=observation, verdict=verdict, config=active.config, now=later
            )
            actions = decide_unmanaged(case)
        else:
            actions = decide(history, observation, verdict, config, later)
        self.shown = PollResult(
            at=now,
            observation=observation,
            verdict=verdict,
            actions=tuple(actions),
            config=config,
            state=None if config.managed else state_seen(journal.history, observation, verdict, config, now),
        )
        return allowed(actions, observation, complete=active.complete)

    def _act(
        self, active: _Managed, observation: Observation, verdict: Verdict, actions: Iterable[do.Action]
    ) -> None:
        for action in actions:
            if isinstance(action, do.Wait) and code_of(action.reason) in _STORM_REASONS:
                self._log_once(Message("daemon.storm"))
            if self._services.submits or not isinstance(action, do.Submit) or observation.job.state.alive:
                active.executor.execute(action)
        active.config = active.executor.config  # a request may have changed it
        case = DecisionInput(
            history=active.journal.history,
            observation=observation,
            verdict=verdict,
            config=active.config,
            now=self._services.clock(),
        )
        if waits_for_queue(case):
            self._services.queues.hurry()
        self._replicate(active, case)
        self.looked = active.complete

    def _replicate(self, active: _Managed, case: DecisionInput) -> None:
        """Start the due checkpoint copies. They run in their own processes, so slow storage blocks nothing."""
        active.copying = active.copying and bool(made(active.config))
        if not active.complete or not made(active.config):
            return
        self._services.leadership.check()
        active.copiers.tend(replication.due(case))
        active.copying = replication.pending(case)

    def _job(self, config: RunConfig, history: History, attempt: int) -> QueueReading:
        recorded, job_id = recorded_end(history, attempt), job_id_of(history, attempt)
        self._services.reacquire_turn()
        return recorded or self._services.queues.poll(self.run, config, attempt, job_id)

    # --- logging and errors

    def _log_verdict(self, active: _Managed, observation: Observation, verdict: Verdict) -> None:
        """Log a verdict when its kind changes; the numbers in its reason change all the time."""
        key = f"{verdict.kind} {observation.attempt} {observation.generation} {observation.problems}"
        if key != active.logged_verdict:
            active.logged_verdict = key
            self._log(
                Message(
                    "daemon.verdict",
                    attempt=observation.attempt,
                    generation=observation.generation,
                    verdict=verdict_label(verdict.kind, verdict.reason),
                    reason=verdict.reason,
                )
            )
            for problem in observation.problems:
                self._log(Message("detect.unreadable", reason=problem))

    def _back_off(self, error: Exception) -> None:
        self.looked = False  # something is left to do, though nothing is held until then
        wait = min(_BACKOFF_MAX_S, 2.0 ** (self._failures - 1))
        self.due_at = self._services.monotonic() + wait
        where = traceback.extract_tb(error.__traceback__)[-1]
        what = because(type(error).__name__, str(error))
        place = f"{Path(where.filename).name}:{where.lineno}"
        self._log(Message("daemon.reconcile_failed", location=place, error=what, seconds=wait))
        if self._failures >= _ALERT_AFTER:
            self._alert_failure(what)
        self.release()

    def _alert_failure(self, what: str) -> None:
        """Queue an alert about the failing iterations, if the journal still works."""
        active = self._active
        if active is None:
            return
        try:
            alert = warnings.broken(active.journal.history, what)
            if alert is not None:
                active.executor.execute(do.Tell(alert=alert))
        except OvertakenError:
            raise
        except Exception as error:  # what broke the iteration may break this too
            self._log(Message("daemon.alert_failed", type=type(error).__name__, error=error))

    def _log(self, text: str) -> None:
        self._services.say(because(self.run.run_id, text))

    def _log_once(self, text: str) -> None:
        if text and text != self._last_logged:
            self._log(text)
        self._last_logged = text or self._last_logged
