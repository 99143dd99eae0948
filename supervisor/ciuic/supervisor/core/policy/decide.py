"""Decides the next actions from the replayed journal and the current observation (level-triggered).

The shell promises: a failed verdict of a generation without a recorded failure is journalled as `Judged` before this
is called, with the history folded again; every action journals its intent before its effect; actions are carried
out in order, and one that raises stops the rest. Then being killed between any two effects is harmless: called again
on the world as it then is, this goes on from there, and on an unchanged world it only waits.
"""

from collections.abc import Iterator
from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.journal.events import AlertQueued, GenerationWent, StateChanged
from ciuic.formats.journal.history import AttemptHistory, History
from ciuic.formats.snapshots.preservation import Ending
from ciuic.formats.snapshots.report import Mode
from ciuic.messages import Message, join
from ciuic.messages.compose import aside
from ciuic.states import JobState, RunState, VerdictKind
from ciuic.supervisor.core.alerting import failures, warnings
from ciuic.supervisor.core.alerting.digest import digests
from ciuic.supervisor.core.detect.completion import CAVEAT
from ciuic.supervisor.core.detect.evidence import order_for
from ciuic.supervisor.core.detect.non_finite import KEY
from ciuic.supervisor.core.model.actions import Action, Answer, Prepare, Submit, Tell, Wait
from ciuic.supervisor.core.model.dating import dated
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.replay import unrepaired
from ciuic.supervisor.core.model.verdict import Verdict
from ciuic.supervisor.core.policy import conditions, replication, resuming, stalls
from ciuic.supervisor.core.policy import warnings as _warnings
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.checks import with_check_alerts
from ciuic.supervisor.core.policy.commands.live_settings import set_as_asked
from ciuic.supervisor.core.policy.commands.profiles import profile_as_asked
from ciuic.supervisor.core.policy.commands.requests import answer_final, refuse_impossible, stop_as_asked
from ciuic.supervisor.core.policy.commands.sigterm import pause_without_nodes
from ciuic.supervisor.core.policy.commands.silences import heard
from ciuic.supervisor.core.policy.dumps import dump_as_asked
from ciuic.supervisor.core.policy.edited_code import stop_for_edits
from ciuic.supervisor.core.policy.flush import lost_work, write_early
from ciuic.supervisor.core.policy.nodes.spares import manage_spares
from ciuic.supervisor.core.policy.non_finite import gets_all_clear, warn_of_non_finite
from ciuic.supervisor.core.policy.restart import answer_failure, submit_again, submit_next
from ciuic.supervisor.core.policy.rollback import to_verified
from ciuic.supervisor.core.policy.terminate import clean_up, close
from ciuic.supervisor.core.policy.warm import go_warm_or_cold

_DOUBT_S = 30.0  # a run that cannot be observed for so long is shown as unknown


def decide(
    history: History, observation: Observation, verdict: Verdict, config: RunConfig, now: float
) -> tuple[Action, ...]:
    """The actions of this tick, in the order in which they must happen."""
    if history.lost:  # an empty journal is no ground for a first attempt
        return (
            Wait(
                until=now + config.monitor.unknown_alert_s,
                reason=Message("policy.unmanaged", reason=history.lost),
            ),
        )
    answers: tuple[Action, ...] = heard(history, observation.requests, now)
    if answers:
        rest = tuple(item for item in observation.requests if not item.kind.only_told)
        observation = replace(observation, requests=rest)
    if not config.metadata.watched:
        return answers
    case = DecisionInput(history=history, observation=observation, verdict=verdict, config=config, now=now)
    daily = digests(history, observation, config, now, lambda: conditions.conditions(case))
    answers += tuple(Tell(alert=alert) for alert in daily)
    plan = (
        *_warnings.alerts(history),
        *case.alert(conditions.of_run(case)),
        *with_check_alerts(case, _plan(case)),
    )
    if not config.supervisor.observe_only:
        return (*answers, *plan)
    refused = tuple(
        Answer(request=request, outcome=Message("request.observe_only"), ok=False)
        for request in observation.requests
    )
    return (*answers, *(action for action in plan if isinstance(action, Tell)), *refused)


def _plan(case: DecisionInput) -> tuple[Action, ...]:
    """First match wins."""
    if case.history.state.final:
        return (*clean_up(case), *answer_final(case), *replication.all_clears(case))
    found = to_verified(case, case.failure) if case.failure else ()
    over = _over(case)
    if over is not None:
        return (*found, *over)
    answers = (
        *found,
        *refuse_impossible(case),
        *dump_as_asked(case),
        *set_as_asked(case),
        *profile_as_asked(case),
    )
    stopping = stop_as_asked(case)
    if stopping is not None:
        return (*answers, *warn_of_non_finite(case), *_pause_overdue(case), *stopping)
    course = stop_for_edits(case) or resuming.stop_for_checkpoint(case) or _go_on(case)
    return (*answers, *_news(case), *replication.all_clears(case), *course)


def _over(case: DecisionInput) -> tuple[Action, ...] | None:
    """The run is completed, or was cancelled by a person outside: nothing more is done but to say so."""
    if case.verdict.kind is VerdictKind.COMPLETED and case.failure is None:
        caveat = case.verdict.reason if {KEY, CAVEAT} & set(case.verdict.limits) else ""
        end = dated(
            StateChanged(state=RunState.COMPLETED, reason=""), case.history, case.observation, case.now
        )
        alert = failures.completed(
            case.history,
            case.verdict.step,
            end.happened_at or case.now,
            join([caveat, unrepaired(case.history)]),
            doubtful=bool(case.verdict.limits.get(CAVEAT)),
        )
        told = case.tell(alert)
        reason = join([case.verdict.reason, unrepaired(case.history)])
        return (*warn_of_non_finite(case), *told, *case.state(RunState.COMPLETED, reason))
    newest = case.newest
    if newest is None or newest.ended is not None or not case.job_over or case.pausing:
        return None
    # Workers that died of a person's cancel were judged before the queue told of it: its word overrules.
    if case.job_state is JobState.ENDED_CANCELLED and newest.cancel is None:
        loss = lost_work(case, Ending.CANCELLED)
        reason = join([aside(Message("detect.cancelled"), case.observation.job.reason), loss])
        told = case.tell(failures.cancelled(case.history, newest.number, loss))
        return (*told, *case.state(RunState.CANCELLED, reason), *close(case, reason))
    return None


def _go_on(case: DecisionInput) -> tuple[Action, ...]:
    """Keep the run alive: first an attempt that is handed in, then a generation that trains in it."""
    newest = case.newest
    if newest is not None and newest.ended is None and case.observation.attempt > newest.number:
        # control.json moves on only when the attempt before is over: the journal has lost that (a backup?).
        reason = Message("policy.superseded", attempt=case.observation.attempt)
        return close(case, reason)
    if newest is not None and newest.ended is None and not case.unborn:
        return _keep_training(case, newest)
    if case.verdict.kind is VerdictKind.UNKNOWN:
        return _unknown(case)  # a run directory that cannot be read is no ground for a submission
    if newest is None:
        return (Submit(attempt=case.next_attempt, reason=Message("policy.first_attempt")),)
    return submit_again(case) if case.unborn else submit_next(case)


def _keep_training(case: DecisionInput, newest: AttemptHistory) -> tuple[Action, ...]:
    """First match wins."""
    if case.verdict.kind is VerdictKind.SUSPENDED:
        return (Wait(until=case.now + case.config.supervisor.queue_s, reason=case.verdict.reason),)
    if case.failure is not None:
        return answer_failure(case, case.failure)
    if case.verdict.kind is VerdictKind.UNKNOWN:
        return _unknown(case)
    if case.job_over and newest.cancel is not None:
        # We ended it for a wish that nobody remembers: what was wanted is that it ends.
        reason = newest.cancel.reason
        return (*case.state(RunState.CANCELLED, reason), *close(case, reason))
    if executor_of(case.config.job).nodes_join and case.job_state is JobState.PENDING:
        return pause_without_nodes(case, case.verdict.reason, newest.intended_at) or _progress(case)
    return _prepare_again(case) or (*_progress(case), *_go(case), *write_early(case))


def _prepare_again(case: DecisionInput) -> tuple[Action, ...]:
    """The order of a generation is in the journal and not in control.json: we were killed in between."""
    newest, generation = case.newest, case.generation
    if newest is None or generation is None or generation.intended_at is None:
        return ()
    if (case.observation.attempt, case.observation.generation) >= (newest.number, generation.number):
        return ()
    before = [item for item in newest.generations if item.number < generation.number]
    return (
        Prepare(
            attempt=newest.number,
            generation=generation.number,
            members=generation.members,
            reason=generation.reason,
            evidence=order_for(before[-1].failure if before else None),
        ),
    )


def _go(case: DecisionInput) -> tuple[Action, ...]:
    """Every member is ready: fix master and port. Generation 1 does this by itself."""
    observation, control = case.observation, case.observation.control
    if (
        control is None
        or not case.seen
        or not case.preparing
        or control.generation < 2
        or not control.members
    ):
        return ()
    beats = {seen.node: seen.beat for seen in observation.nodes if case.is_fresh(seen)}
    found = [beats.get(node) for node in control.members]
    if any(beat is None or beat.ready_for != control.generation for beat in found):
        return ()
    first = found[0]
    if first is None or not first.port or not first.address:
        return ()
    go = GenerationWent(
        attempt=control.attempt,
        generation=control.generation,
        members=control.members,
        master=first.address,
        port=first.port,
    )
    return go_warm_or_cold(case, go, [beat for beat in found if beat is not None])


def _progress(case: DecisionInput) -> tuple[Action, ...]:
    """The run's state as people see it, on change only."""
    state, reason = case.history.state, case.verdict.reason
    if case.verdict.trains:
        return (*_seen_again(case), *case.state(RunState.RUNNING, reason))
    if case.verdict.kind not in {VerdictKind.STARTING, VerdictKind.PENDING}:
        return ()
    if state is RunState.UNKNOWN:  # pending is for resume alone: it forgives failures
        back = RunState.RECOVERING if case.history.open_failure else RunState.STARTING
        return (*_seen_again(case), *case.state(back, reason))
    if case.verdict.kind is VerdictKind.STARTING and state is RunState.PENDING:
        return case.state(RunState.STARTING, reason)
    return ()


def _unknown(case: DecisionInput) -> tuple[Action, ...]:
    """Nothing is done but to wait, and to tell people after a while (rule 3)."""
    limit = case.config.monitor.unknown_alert_s
    # Where nothing tells how long it has lasted, it is as long as we have been looking at this.
    lasted = case.verdict.detected_s or case.observation.watched_s
    shown = case.history.state is RunState.UNKNOWN
    if shown:
        lasted = max(lasted, case.now - case.history.state_at)
    actions: tuple[Action, ...] = ()
    if not shown and lasted >= min(_DOUBT_S, limit):
        actions = case.state(RunState.UNKNOWN, case.verdict.reason)
    elif lasted >= limit and (shown or case.config.supervisor.observe_only):
        actions = case.tell(warnings.unknown(case.history, case.verdict.reason, lasted))
    return (
        *actions,
        Wait(until=case.now + limit, reason=Message("policy.unobservable", reason=case.verdict.reason)),
    )


def _pause_overdue(case: DecisionInput) -> tuple[Action, ...]:
    """A pause waits for a job that is suspended or cannot be observed."""
    verdict, newest = case.verdict, case.newest
    if not case.pausing or newest is None or newest.cancel is not None:
        return ()
    if verdict.kind is VerdictKind.UNKNOWN and verdict.detected_s >= case.config.monitor.unknown_alert_s:
        return case.tell(warnings.unknown(case.history, verdict.reason, verdict.detected_s))
    return case.alert(conditions.held(case)) if case.observation.job.suspended else ()


def _seen_again(case: DecisionInput) -> tuple[Action, ...]:
    """After an alert that nothing could be seen: the all-clear."""
    told = warnings.unknown_key(case.history) in case.history.open_keys
    return case.tell(warnings.seen_again(case.history, case.verdict.reason)) if told else ()


def _news(case: DecisionInput) -> tuple[Action, ...]:
    """What people are told beside the answer to a failure."""
    newest, generation = case.newest, case.generation
    told: tuple[Action, ...] = ()
    if newest is None or newest.ended is not None:
        return told
    # While somebody knows of an incident that comes and goes, only its end is told.
    known = case.history.acknowledged is not None
    recovery = generation.recovered if generation else None
    # The key is checked first: rendering the alert again on every later tick is expensive.
    if recovery and not known and failures.recovered_key(recovery) not in case.history.open_keys:
        told += case.tell(failures.recovered(case.history, recovery))
    told += tuple(action for alert in _all_clears(case, newest.number) for action in case.tell(alert))
    told += resuming.all_clear(case) + case.alert(conditions.of_job(case))
    return told + stalls.respond(case) + warn_of_non_finite(case) + manage_spares(case, newest)


def _all_clears(case: DecisionInput, attempt: int) -> Iterator[AlertQueued]:
    """For conditions that were alerted, and are seen to be over."""
    history, observation, job = case.history, case.observation, case.observation.job
    for notice in history.notices.values():
        if notice.over is not None and notice.key in history.open_keys and gets_all_clear(case, notice):
            yield warnings.notice_over(history, notice)
    if not history.saves_failing and warnings.saves_failing_key(history) in history.open_keys:
        yield warnings.saves_again(history)
    if warnings.SNAPSHOTS_OFF in history.open_keys and observation.members:
        reports = map(observation.snapshots.get, observation.members)
        if all(report and report.mode is not Mode.OFF and report.step >= 0 for report in reports):
            yield warnings.snapshots_on(history)
    if warnings.held_key(attempt) in history.open_keys and job.state in {JobState.PENDING, JobState.RUNNING}:
        yield warnings.released(history, attempt, job.state)
    if case.seen and job.state not in {JobState.GONE, JobState.UNKNOWN}:
        told = sorted(key for key in history.open_keys if key.startswith("queue:"))
        yield from (warnings.queue_answers(history, key) for key in told)
