"""How a custom script resumes, and when its run is stopped so that no checkpoint is lost."""

from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Judged, ResumeMethodFound
from ciuic.formats.journal.history import GenerationHistory, History
from ciuic.messages import Message, join
from ciuic.states import Cause, RunState, Source
from ciuic.supervisor.core.alerting import resuming as alerts
from ciuic.supervisor.core.detect.non_finite import last_finite
from ciuic.supervisor.core.messages.checks import acceptance, problems
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.core.model.actions import Action, Wait
from ciuic.supervisor.core.model.capabilities import Capability, can, presumed
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.context import FIRST_STEP_S, is_training
from ciuic.supervisor.core.model.observation import CheckpointNote, Observation, ResumeFacts
from ciuic.supervisor.core.model.precautions import PARKING, WITHOUT
from ciuic.supervisor.core.model.progress_sources import has_signal, signal_of
from ciuic.supervisor.core.model.status import failed_step
from ciuic.supervisor.core.policy.budget import START_S, at_start
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.flush import flush_first, lost_work
from ciuic_hook.shared.programs import OBSERVED, Found
from ciuic_hook.shared.saves.ledger import OBJECTIONS, is_resumed

NONE = "none"
_RECORDED_S = 2.0  # an agent records a program's last checkpoint this soon after its end
_BEFORE_TRAINING = frozenset({Cause.IMPORT, Cause.CONFIG, Cause.LAUNCH})
_OBSTACLES = {
    "save_only_model": Message("resume.save_only_model"),
    "save_weights_only": Message("resume.save_weights_only"),
    "no_trainer_state": Message("resume.no_trainer_state"),
    "old_torch": Message("resume.old_torch"),
    "asynchronous": Message("resume.asynchronous"),
    "split": Message("resume.split"),
}


def resume_method(observation: Observation, history: History, config: RunConfig) -> str:
    """hook, arguments, self or none; "" while it is not known, and for the built-in trainer."""
    return _method(observation, history, config)[0]


def would_start_over(observation: Observation, history: History, config: RunConfig) -> bool:
    """Whether another start, even one that a user asks for, could overwrite what the program has saved."""
    if config.checkpoint.without_resume != "stop" or not lacks_method(observation, history, config):
        return False
    if history.trained_without_resume or history.resume_method:
        return history.trained_without_resume
    # A program can save without being seen to train. One that has imported a known framework is seen when it does.
    expected = observation.resume is not None and observation.resume.expected
    return not expected and any(_may_have_saved(history, item) for item in history.generations)


def lacks_method(observation: Observation, history: History, config: RunConfig) -> bool:
    custom = Capability.RESUME_RECORD not in presumed(config)
    return custom and resume_method(observation, history, config) in {NONE, ""}


def _may_have_saved(history: History, generation: GenerationHistory) -> bool:
    """Not if it was stopped while starting, or could not start."""
    if generation.went_at is None:
        return False
    if (failure := generation.failure) is None:
        return (
            generation is history.generation(*history.at) and history.state_at - generation.went_at >= START_S
        )
    return not (failure.cause in _BEFORE_TRAINING and failure.step <= 0 and at_start(history, failure))


def new_events(
    history: History, observation: Observation, config: RunConfig
) -> tuple[ResumeMethodFound, ...]:
    """A change of the method, where the answer to a failure depends on it."""
    if config.checkpoint.without_resume != "stop" and not history.resume_method:
        return ()
    method, reason = _method(observation, history, config)
    changed = method and method != history.resume_method
    return (ResumeMethodFound(method=method, reason=reason),) if changed else ()


def risks(case: DecisionInput) -> Iterator[Condition]:
    """What would keep the run from continuing after a failure."""
    history, facts = case.history, case.observation.resume or ResumeFacts()
    place = "a{:04d}-g{:04d}".format(*history.at)
    if _would_stop(case) and case.failure is None:
        yield Condition(
            kind="no_resume_method",
            reason=Message("resume.no_method", why=history.resume_reason),
            advice=_advice(case.observation, history, case.config),
            key=alerts.NO_METHOD,
            place=place,
            title=Message("resume.no_method_title"),
            asks=True,
        )
    if (note := facts.unprotected) is not None:
        yield Condition(
            kind="unprotected",
            reason=Message("resume.unprotected", path=note.path, error=one_line(note.reason, 400)),
            advice=Message("resume.unprotected_advice"),
            key=f"resume:unprotected:{place}",
            title=Message("resume.unprotected_title"),
            asks=True,
        )
    if (note := facts.split) is not None:
        reason, title = Message("resume.split_save", path=note.path), Message("resume.split_title")
        yield Condition(kind="split_save", reason=reason, key=f"resume:split:{place}", title=title, asks=True)


def all_clear(case: DecisionInput) -> tuple[Action, ...]:
    over = alerts.NO_METHOD in case.history.open_keys and not _would_stop(case)
    return case.tell(alerts.method_found(case.history)) if over else ()


def _would_stop(case: DecisionInput) -> bool:
    return case.history.resume_method == NONE and case.config.checkpoint.without_resume == "stop"


def stop_for_checkpoint(case: DecisionInput) -> tuple[Action, ...]:
    """The newest generation cannot continue, or has not continued, from the newest checkpoint."""
    facts, newest = case.observation.resume or ResumeFacts(), case.newest
    check, run = case.generation.check if case.generation else None, case.history.run
    current = (case.observation.attempt, case.observation.generation) == case.history.at
    if newest is None or newest.ended is not None or not current:
        return ()
    # A warm rank that the hook has stopped gets a cold start first: its arguments may be out of date.
    warm = case.generation is not None and case.generation.warm and case.generation.recovered is None
    behind = (None if warm else facts.behind) or _marked_behind(case, facts)
    title = Message("resume.checkpoint_title")
    if facts.lost is not None and facts.lost.reason == "job_id":
        reason: str = Message("sbatch.job_id_changed", path=facts.lost.path)
        advice: list[str] = [Message("sbatch.fix_job_id", ciuic="ciuic", run=case.history.run)]
    elif facts.lost is not None and (why := facts.lost.reason) in OBJECTIONS:
        reason = Message(f"recognition.{why}", path=facts.lost.path)
        advice = [Message(f"recognition.fix_{why}", ciuic="ciuic", run=run)]
    elif facts.lost is not None:
        reason = facts.lost.reason or Message("resume.lost", checkpoint=alerts.named(facts.lost))
        advice = [] if facts.lost.reason else [Message("resume.lost_advice", run=case.history.run)]
    elif facts.foreign is not None:
        reason = Message("resume.foreign", path=facts.foreign.path)
        advice = [Message("resume.fix_foreign", ciuic="ciuic", run=case.history.run)]
    elif (weights := facts.behind) is not None and weights.reason:
        reason = Message("resume.not_loaded", checkpoint=alerts.named(weights), names=weights.reason)
        accept = acceptance(case.history, case.config)
        advice = [Message("resume.fix_not_loaded", ciuic="ciuic", run=run, accept=accept)]
    elif check is not None and check.stops:
        title = Message("resume_check.stopped_title")
        reason = Message("resume_check.stopped", step=check.step, result=join(problems(check)))
        accept = acceptance(case.history, case.config)
        advice = [Message("resume_check.fix_stopped", ciuic="ciuic", run=run, accept=accept)]
    elif behind is not None:
        reason = Message("resume.behind", checkpoint=alerts.named(behind))
        kept = Message("resume.kept_at", path=behind.kept) if behind.kept else ""
        given = bool(case.config.checkpoint.resume_args)
        settings = (
            Message("resume.pass_arguments")
            if given
            else _advice(case.observation, case.history, case.config)
        )
        advice = [kept, settings, Message("resume.allow_start_over")]
    else:
        return ()
    alert = alerts.stopped(case.history, title, [reason, lost_work(case), *advice])
    return flush_first(case) or (*case.tell(alert), *case.state(RunState.FAILED, reason))


def stop_without_method(case: DecisionInput, failure: Judged) -> tuple[Action, ...]:
    """Instead of a restart that would begin at step 0."""
    config, generation = case.config, case.generation
    started = generation is not None and generation.went_at is not None
    resumes = can(case.observation, config, Capability.RESUME_RECORD)
    if resumes or config.checkpoint.without_resume != "stop" or not started:
        return ()
    method, why = _method(case.observation, case.history, config)
    facts = case.observation.resume or ResumeFacts()
    unparked = (
        failure.limits.get(WITHOUT) == PARKING and facts.only_imported and at_start(case.history, failure)
    )
    if method not in {NONE, ""} or (
        not method and (facts.expected or unparked or _lost_at_start(case, failure))
    ):
        return ()
    reason = Message("resume.not_restarted", why=why or _undeclared(config), failure=failure.reason)
    harmless = not method and not would_start_over(case.observation, case.history, config)
    alert = alerts.not_restarted(
        case.history,
        config,
        failure,
        why or _undeclared(config),
        last_finite(facts),
        _advice(case.observation, case.history, config),
        harmless=harmless,
    )
    return await_records(case) or (*case.tell(alert), *case.state(RunState.FAILED, reason))


def _lost_at_start(case: DecisionInput, failure: Judged) -> bool:
    """Whether the machine went down before the program could show how it resumes, or save anything."""
    facts, workers = case.observation.resume or ResumeFacts(), case.observation.workers
    young = all(not has_signal(worker) and worker.idle_s < START_S for _, worker in workers)
    return case.local and failure.cause == Cause.NODE_FAILURE and young and not facts.wrote


def await_records(case: DecisionInput) -> tuple[Action, ...]:
    """Before giving up: a checkpoint from the program's last moment may change the answer."""
    if case.observation.resume is None or not 0 <= case.since_failure_s < _RECORDED_S:
        return ()
    return (Wait(until=case.failed_at + _RECORDED_S, reason=Message("resume.await_records")),)


def _method(observation: Observation, history: History, config: RunConfig) -> tuple[str, str]:
    settings, facts, saved = config.checkpoint, observation.resume or ResumeFacts(), observation.checkpoint
    if Capability.RESUME_RECORD in presumed(config):  # there is nothing to declare
        return "", ""
    writes_manifests = saved is not None and not saved.training
    program = facts.program
    itself = settings.resume == "self" or (program is not None and program.resumes)
    if itself or writes_manifests or can(observation, config, Capability.RESUME_RECORD):
        return "self", ""
    if is_resumed(facts.framework) and not facts.obstacle and config.monitor.hook:
        return "hook", ""
    found = settings.foreign_glob or (facts.framework in OBSERVED and not facts.obstacle)
    if settings.resume_args and (found or (program and program.layout)) and not facts.unmatched:
        return "arguments", ""
    if facts.obstacle or facts.unmatched:
        missed = Message("resume.unmatched", pattern=settings.foreign_glob, path=facts.unmatched)
        return NONE, _OBSTACLES.get(facts.obstacle, facts.obstacle) or missed
    # Mere running time says nothing about a Trainer, and little about a program that may yet import one.
    signals = any(
        has_signal(worker) or (worker.idle_s > FIRST_STEP_S and not facts.expected)
        for _, worker in observation.workers
    )
    trains = signals and is_training(observation, history)
    known = trains or not config.monitor.hook or facts.framework or saved or history.resume_method == NONE
    return (NONE, _not_resuming(program, config)) if known else ("", "")


def _not_resuming(program: Found | None, config: RunConfig) -> str:
    if program is not None and program.obstacle:
        code = "programs.obstacle" if program.folder else "programs.no_folder"
        return Message(code, program=program.name, setting=program.obstacle)
    if program is None or not program.folder:
        return _undeclared(config)
    return Message("programs.not_resuming", program=program.name)


def _advice(
    observation: Observation, history: History, config: RunConfig, ciuic: str = "ciuic", run: str = ""
) -> str:
    """What to add or change so that the program resumes."""
    facts, settings = observation.resume or ResumeFacts(), config.checkpoint
    program, run, passed = facts.program, run or history.run, bool(settings.resume_args)
    if facts.obstacle == "split" or (facts.obstacle and is_resumed(facts.framework)):  # no setting helps
        why = _OBSTACLES.get(facts.obstacle, facts.obstacle)
        return Message("resume.remove_obstacle", why=why, ciuic=ciuic, run=run)
    if program is not None and program.obstacle:
        return alerts._change_setting(program)  # noqa: SLF001
    found = observation.checkpoint or (program and program.folder) or settings.foreign_glob
    awaited = facts.framework and not (facts.obstacle or facts.pattern)  # its library's saves will be seen
    pattern = None if (found or awaited) and not facts.unmatched else facts.pattern
    return alerts.settings_advice(history, f"{ciuic} resume {run}", program, pattern, passed=passed)


def _undeclared(config: RunConfig) -> str:
    return Message("resume.no_pattern") if config.checkpoint.resume_args else Message("resume.undeclared")


def _marked_behind(case: DecisionInput, facts: ResumeFacts) -> CheckpointNote | None:
    """The script's own reports show it, if the numbers in its checkpoints' names are such steps too."""
    given, observation, history = facts.given, case.observation, case.history
    if given is None or given.step is None or not case.config.checkpoint.protect or not history.open_failure:
        return None
    reached = failed_step(history, history.open_failure.verdict)
    same_unit = reached is not None and given.step <= reached <= 2 * given.step
    reported = all(signal_of(worker) is Source.PROGRAM for _, worker in observation.workers)
    lower = reported and is_training(observation, history) and observation.step < given.step
    return given if same_unit and lower else None
