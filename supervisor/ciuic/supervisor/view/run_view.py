"""`RunView`: every fact about a run that more than one output shows, derived in one place."""

import math
from dataclasses import dataclass, replace
from functools import cached_property

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Event
from ciuic.formats.journal.happened import as_happened
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import Message, code_of, join
from ciuic.states import JobState, RunState, Source, VerdictKind
from ciuic.supervisor.adapters.disk import disk_problem
from ciuic.supervisor.core.detect.stall import stall_evidence
from ciuic.supervisor.core.messages.checks import clauses
from ciuic.supervisor.core.messages.speed import advice, evidence, unmeasured
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.actions import Action
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.condition import URGENT, Condition
from ciuic.supervisor.core.model.goodput import (
    LostTime,
    failed_starts,
    journal_complete,
    lost_time,
)
from ciuic.supervisor.core.model.observation import Observation, QueueReading
from ciuic.supervisor.core.model.progress_sources import signal_of, witnesses
from ciuic.supervisor.core.model.snapshots import degraded, holders, newest_first
from ciuic.supervisor.core.model.speed import Speed, speed_of
from ciuic.supervisor.core.model.status import idle_s, left_s, since_of, target_of
from ciuic.supervisor.core.model.step import reports_steps, shown_step
from ciuic.supervisor.core.model.training import training_of
from ciuic.supervisor.core.model.verdict import HALTED, Verdict
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.commands.requests import newest_checkpoint
from ciuic.supervisor.core.policy.conditions import conditions
from ciuic.supervisor.core.policy.guards import waits_for_variables
from ciuic.supervisor.core.policy.resuming import resume_method
from ciuic.supervisor.view.effective_state import _unrecorded, snapshot, with_failure
from ciuic.supervisor.view.last_poll import RunSeen
from ciuic.supervisor.view.load import Reading
from ciuic.supervisor.view.outputs import Reduced, Resumed, Snapshots, Stall

NOTHING = Observation(attempt=0, generation=0, job=QueueReading(state=JobState.UNKNOWN))


@dataclass(frozen=True, kw_only=True)
class RunView:
    """A run at the time `at` (UTC seconds). None always means unknown or not applicable, never zero.

    `history` has the times at which things happened, and includes what was observed but is not in the journal:
    the state, the failure and the events in `unrecorded`.
    `config` is None, and `observation` empty, while the run directory has not been read.
    """

    run: str
    at: float
    history: History
    observation: Observation
    verdict: Verdict
    config: RunConfig | None = None
    actions: tuple[Action, ...] = ()
    state_recorded: bool = True
    logged_step: int | None = None
    alerts_configured: bool | None = None
    alert_problem: str = ""
    read_error: str = ""
    disk_problem: str = ""  # why the run directory cannot be written
    unrecorded: tuple[Event, ...] = ()

    @property
    def state(self) -> RunState:
        return self.history.state

    @property
    def reason(self) -> str:
        """What ended the run or caused its recovery; otherwise the current verdict."""
        caused = self.state.final or (
            self.state is RunState.RECOVERING and not waits_for_variables(self.history)
        )
        reason = (self.history.reason if caused else "") or self.verdict.reason
        if not (self.config and isinstance(reason, Message) and reason.code == "join.clauses"):
            return reason
        # A pause or cancellation names the checkpoint of that moment, which may be gone by now.
        recorded = can(self.observation, self.config, Capability.RESUME_RECORD)
        saved = newest_checkpoint(self.observation, custom_script=not recorded)
        return join(
            saved if code_of(part) == "request.newest_checkpoint" else part for part in reason.args["parts"]
        )

    @property
    def trouble(self) -> str | None:
        """The current verdict, if it is a failure or a warning."""
        troubled = self.verdict.failed or self.verdict.told or self.verdict.kind in HALTED
        return self.verdict.kind.value if troubled and not self.state.final else None

    @cached_property
    def conditions(self) -> list[Condition]:
        if self.config is None:
            return []
        facts = DecisionInput(
            history=self.history,
            observation=self.observation,
            verdict=self.verdict,
            config=self.config,
            now=self.at,
        )
        return conditions(facts, self.disk_problem)

    @property
    def needs_attention(self) -> bool:
        return any(item.severity in URGENT for item in self.conditions)

    @property
    def stall(self) -> Stall | None:
        """The stall that lasts."""
        if self.trouble != VerdictKind.STALLED:
            return None
        limits, evidence = self.verdict.limits, stall_evidence(self.history)
        return {
            "idle_s": limits["stalled_s"],
            "limit_s": limits["limit_s"],
            "hang_s": limits["hang_s"],
            "setting": limits["setting"],
            "working": limits["working"],
            "phase": limits["phase"] or None,
            "suspects": list(self.verdict.suspects),
            "evidence": evidence.path if evidence else None,
        }

    @property
    def since(self) -> float | None:
        """When the current state or trouble began."""
        if stall := self.stall:
            return self.at - stall["idle_s"]
        if self.trouble == VerdictKind.STOPPED:
            return self.at - float(self.verdict.limits["idle_s"])
        history = self.history if self.state_recorded else replace(self.history, state_at=0.0)
        return since_of(history, self.observation, self.verdict, self.at)

    @cached_property
    def _training(self) -> TrainingStatus:
        return training_of(self.observation) or TrainingStatus()

    @property
    def counted_loss(self) -> float | None:
        """Of a plain loop, which has no curve."""
        return self._training.loss if self._training.counted else None

    @cached_property
    def step(self) -> int | None:
        return shown_step(self.history, self.observation, self.config, self.logged_step)

    @cached_property
    def signals(self) -> tuple[Source, ...]:
        """Where the progress of the newest workers comes from, the most exact first; empty before there are any."""
        found = {signal_of(worker) for worker in witnesses(item for _, item in self.observation.workers)}
        found |= {item.source for item in self.observation.exits if item.stand_in}
        found |= {Source.LOG} if self._training.logged else set()  # no worker says so after the last step
        return tuple(source for source in Source if source in found)

    @property
    def resume(self) -> str | None:
        """How a custom script continues after a restart: hook, arguments, self or none."""
        method = resume_method(self.observation, self.history, self.config) if self.config else ""
        return method or self.history.resume_method or None

    @property
    def rank_count(self) -> int:
        """Ranks that are seen, without a command that has yet to start them."""
        return sum(not worker.stand_in for _, worker in self.observation.workers)

    @property
    def world_size(self) -> int:
        """The ranks of the newest start, also after its end; 0 if unknown."""
        return max(self.rank_count, self._training.world_size)

    @cached_property
    def reports_progress(self) -> bool:
        """False for a custom script that is past its start and has never reported a step."""
        return reports_steps(self.history, self.observation, self.config)

    @property
    def target_step(self) -> int | None:
        return target_of(self.history, self.observation)

    @cached_property
    def speed(self) -> Speed | None:
        return speed_of(self.observation)

    @cached_property
    def speed_words(self) -> tuple[str, str, str]:
        """The evidence, the next thing to try, and what was not measured. Empty while the speed is unknown."""
        if (speed := self.speed) is None:
            return "", "", ""
        return evidence(speed, speed.limit), advice(speed, speed.limit), unmeasured(speed, self.world_size)

    @property
    def tokens_per_s(self) -> float | None:
        """Of the timed steps, or else of the newest metrics."""
        curve, timed = self.observation.curve, self.speed.per_second("tokens") if self.speed else None
        return timed or (curve.tokens_per_s if curve and math.isfinite(curve.tokens_per_s) else None)

    @property
    def left_s(self) -> float | None:
        return (
            left_s(self.history, self.observation, self.verdict, self.at)
            if self.observation.attempt
            else None
        )

    @property
    def checkpoint_step(self) -> int | None:
        """The newest checkpoint that is valid on disk. The journal also lists deleted ones."""
        saved = self.observation.checkpoint
        return saved.step if saved and saved.step_known else None

    @property
    def resumed(self) -> Resumed | None:
        """Where the newest generation that has recorded it resumed from.

        None after a plain start from step 0, and while the next resume is still to come.
        """
        current = self.history.newest.newest if self.history.newest else None
        recovering = self.history.state is RunState.RECOVERING
        awaited = current is None or current.resume_step is None or (recovering and current.failure)
        if awaited and not self.state.final:
            return None
        for (attempt, generation), item in newest_first(self.history):
            if item.resume_step is None:
                continue
            said = join(clauses((attempt, generation), item.resume_step, item.check))
            if not (said or item.tier or item.fallback or item.restored_from or item.warm or item.cold):
                return None
            found: Resumed = {
                "attempt": attempt,
                "generation": generation,
                "step": item.resume_step,
                "tier": item.tier or None,
                "fallback": item.fallback or None,
                "restored_from": item.restored_from or None,
            }
            if said:
                found["check"] = {"result": item.check.result if item.check else "unchecked", "reason": said}
            if item.warm:
                found["warm"] = True
            if item.cold:
                found["cold"] = item.cold
            return found
        return None

    @cached_property
    def snapshots(self) -> Snapshots | None:
        """What the live agents hold in memory; None without a snapshot server. After the end, only why they were off."""
        observation = self.observation
        live = holders(self.history, observation)
        problems = degraded(self.history, observation, ended=self.state.final)
        if self.state.final:
            live, problems = (
                frozenset(),
                tuple(it for it in problems if it.mode is Mode.OFF and not it.restarting),
            )
        if not (live or problems):
            return None
        step = min((observation.snapshots[node].step for node in live & set(observation.members)), default=-1)
        return {
            "step": step if step >= 0 else None,
            "bytes": sum(observation.snapshots[node].held_bytes for node in live),
            "problems": [
                {"mode": item.mode.value, "nodes": list(item.nodes), "reason": item.reason}
                for item in problems
            ],
        }

    @property
    def reduced(self) -> Reduced | None:
        """The size of a job that goes on with fewer nodes; None at full size."""
        attempt = self.history.newest
        item = attempt.newest if attempt and attempt.ended is None else None
        if item is None or not item.reduced or item.failure or self.state.final or self.config is None:
            return None
        return {
            "nodes": len(item.members),
            "full_nodes": self.config.job.nodes,
            "micro_batch": item.micro_batch,
            "reason": item.reduced,
        }

    @property
    def progress_at(self) -> tuple[float, float] | None:
        """The last progress of the most recently active worker, and of the one that has been idle longest."""
        idle = None if self.state.final else idle_s(self.observation)
        return (self.at - idle[0], self.at - idle[1]) if idle else None

    @property
    def failures(self) -> int | None:
        """Generations that failed, recovered or not."""
        return len(failed_starts(self.history)) if journal_complete(self.history, self.observation) else None

    @cached_property
    def time(self) -> LostTime:
        stalled = self.trouble in {VerdictKind.STALLED, VerdictKind.STOPPED}
        return lost_time(self.history, self.observation, self.at, stalled=stalled)

    @property
    def ettr(self) -> float | None:
        """The effective training time ratio."""
        return None if self.time.ratio is None else round(self.time.ratio, 4)

    @property
    def save_problem(self) -> str | None:
        failure = self.history.save_failure
        return failure.reason if failure and self.history.saves_failing and not self.state.final else None

    @property
    def queue_problem(self) -> tuple[float, str] | None:
        """Since when the supervisor cannot query Slurm, and why."""
        return None if self.state.final else self.history.queue_silent

    @property
    def alert_counts(self) -> tuple[int, int, int] | None:
        """Sent, pending and failed."""
        history = self.history
        return None if history.lost else (history.alerts_sent, len(history.outbox), history.alerts_failed)

    @property
    def alerts_off(self) -> bool | None:
        """Whether no receiver is configured. In the journal, alerts then fail without a delivery attempt."""
        history = self.history
        if history.sent_at or history.alerts_sent:
            return False
        if self.alerts_configured is not None:
            return not self.alerts_configured
        dropped = history.alerts_failed and not history.outbox
        return True if dropped or (self.config and not self.config.alerts.receivers) else None


def build_view(seen: RunSeen) -> RunView:
    """The view of a snapshot, from the daemon or from `view_of`."""
    history, shown = seen.history, seen.shown
    observation, at = (shown.observation, shown.at) if shown else (NOTHING, history.state_at)
    verdict = (
        shown.verdict if shown else Verdict(kind=VerdictKind.UNKNOWN, reason=seen.problem or history.reason)
    )
    if not history.run and seen.state is RunState.UNKNOWN:
        history = replace(history, run=seen.run, lost=verdict.reason)
    unrecorded: tuple[Event, ...] = ()
    if not history.state.final and journal_complete(history, observation):
        unrecorded = _unrecorded(history, shown) if shown and shown.state else ()
        history = with_failure(fold(unrecorded, history), observation, verdict, at)
    history = as_happened(history)
    recorded = seen.state is history.state
    if not recorded:  # the last heartbeat is the best estimate for the end of such a run
        last_heartbeat = at - min((node.silent_s for node in observation.nodes), default=0.0)
        history = replace(history, state=seen.state, reason=verdict.reason, state_at=last_heartbeat)
    return RunView(
        run=seen.run,
        at=at,
        history=history,
        observation=observation,
        verdict=verdict,
        config=shown.config if shown else None,
        actions=shown.actions if shown else (),
        state_recorded=recorded,
        logged_step=shown.logged_step if shown else None,
        alerts_configured=seen.alerts_configured,
        read_error=seen.problem,
        disk_problem=shown.disk_problem if shown else "",
        unrecorded=unrecorded,
    )


def view_of(reading: Reading, now: float, *, supervised: bool, supervised_since: float = 0.0) -> RunView:
    """The view of a command. A Slurm outage that a supervisor recorded is ignored once that supervisor is gone."""
    history = reading.history if supervised else replace(reading.history, queue_silent=None)
    # A supervisor holds its lock before it has recorded what happened in its absence.
    behind = history.state_at < supervised_since and reading.verdict.kind is not VerdictKind.UNKNOWN
    shown = snapshot(reading, now, supervised=supervised and not behind)
    view = build_view(RunSeen(run=reading.run.run_id, history=history, shown=shown))
    disk = "" if reading.history.state.final else disk_problem(reading.run.path)
    return replace(view, alert_problem=reading.alert_problem, disk_problem=disk)


def undisplayable(run: str, error: Exception) -> RunSeen:
    """The replacement for a run whose data raised an error when it was formatted."""
    reason = Message("view.undisplayable", error=one_line(f"{type(error).__name__}: {error}"))
    return RunSeen(run=run, history=History(), problem=reason)
