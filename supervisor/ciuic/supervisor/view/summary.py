"""The `Now` and `Next` sentences that status, explain and the dashboard share."""

from collections.abc import Sequence

from ciuic.formats.slurm_reasons import never_clears, remedy, setting_of, subject_of
from ciuic.messages import Message, catalog, code_of, join, localize
from ciuic.messages.compose import without
from ciuic.states import Cause, JobState, RunState, VerdictKind
from ciuic.supervisor.core.alerting.alert import advice, verifiable
from ciuic.supervisor.core.detect import kills as _kills
from ciuic.supervisor.core.messages.batches import batch_line, way_on
from ciuic.supervisor.core.messages.checks import acceptance
from ciuic.supervisor.core.messages.labels import label, verdict_label
from ciuic.supervisor.core.model.actions import Action, SetState
from ciuic.supervisor.core.model.batches import last_failure
from ciuic.supervisor.core.model.replay import unrepaired
from ciuic.supervisor.core.policy.commands.sigterm import pause_code
from ciuic.supervisor.core.policy.resuming import _advice, would_start_over
from ciuic.supervisor.view.run_view import RunView
from ciuic_hook.shared.saves.ledger import OBJECTIONS

_OWN_ERRORS = frozenset({Cause.TRACEBACK, Cause.UNEXPLAINED})
_ADVISED = frozenset({Cause.IMPORT, Cause.HOST_OOM, Cause.GPU_OOM})
_RESUME_ADVICE = {
    "code.edited": "code.fix",
    "resume.behind": "resume.fix_behind",
    "resume.not_loaded": "resume.fix_not_loaded",
    "resume_check.stopped": "resume_check.fix_stopped",
    "resume.foreign": "resume.fix_foreign",
    **{f"recognition.{why}": f"recognition.fix_{why}" for why in OBJECTIONS},
    "sbatch.job_id_changed": "sbatch.fix_job_id",
}


def situation(view: RunView, lang: str) -> str:
    """The state of a finished run, otherwise the verdict, with its reason."""
    final, verdict = view.state.final, view.verdict
    name = label("state", view.state) if final else verdict_label(verdict.kind, verdict.reason)
    reason = view.reason if final else verdict.reason
    if final and view.reason.startswith(f"{view.state.value} by "):  # the reason names the state
        return localize(reason, lang)
    return _with_reason(name, reason, lang)


def described(actions: Sequence[Action], lang: str) -> list[str]:
    """Each action with its full reason."""
    return [_with_reason(_name(action), getattr(action, "reason", ""), lang) for action in actions]


def next_line(view: RunView, actions: Sequence[Action], lang: str) -> str:
    """The actions in one line. It follows the current state, so it repeats neither that reason nor its own."""
    if view.disk_problem:
        return localize(Message("disk.advice"), lang)
    # "ciuic submit" is the reason of the first attempt in older journals, and would read as a command to run.
    known, parts = {view.reason, view.verdict.reason, "ciuic submit"}, []
    for action in [item for item in actions if not isinstance(item, SetState)] or actions:
        reason = getattr(action, "reason", "")
        parts.append(_with_reason(_name(action), without(reason, known), lang))
        known.add(reason)
    return localize(join(dict.fromkeys(parts)), lang)


def recommendation(view: RunView, ciuic: str, options: str = "") -> str:
    """What a user can do where nothing happens automatically, or "".

    `ciuic` is the command to print, and `options` follow the run's id in it.
    """
    failure, run = view.history.save_failure, f"{view.run} {options}".rstrip()
    if view.disk_problem:
        return Message("disk.advice")
    if view.verdict.failed and not view.state.final and view.config and not view.config.managed:
        code = "view.restart_observed" if view.config.metadata.watched else "view.restart_unmanaged"
    elif failure and view.save_problem:
        return label("savefix", failure.cause)
    elif stall := view.stall:
        return Message("stall.advice", ciuic=ciuic, run=run, setting=stall["setting"])
    elif view.trouble == VerdictKind.SILENT:
        return (
            Message("completion.fix_lingering")
            if view.verdict.limits.get("lingers")
            else label("fix", Cause.SILENCE)
        )
    else:
        step = _next_step(view, _manual_step(view), ciuic, run)
        if code_of(step) == "view.resume" and _awaits_nodes(view.history.reason):
            step = Message("platform.restart_node")
        return step
    return Message(code, ciuic=ciuic, run=run)


def no_action(view: RunView) -> str:
    """In place of a recommendation."""
    slow = view.trouble == VerdictKind.SLOW or (view.speed and view.speed.limit.slow)
    if slow and view.state is RunState.RUNNING and not view.needs_attention:
        return view.speed_words[1] or label("fix", Cause.SLOW)
    return Message("view.see_conditions" if view.needs_attention else "view.nothing")


def _awaits_nodes(reason: str) -> bool:
    return pause_code(reason) in {"platform.paused", "platform.gave_up", "platform.restart_needed"}


def _next_step(view: RunView, code: str, ciuic: str, run: str) -> str:
    cause = view.history.failures[-1] if view.history.failures else view.history.open_failure
    fix = ""
    if cause and (cause.verdict.cause in _ADVISED or f"entry_{cause.verdict.entry}" in catalog("label")):
        fix = advice(cause.verdict) if view.state is RunState.FAILED else ""
    if kills := view.history.warnings.get(_kills.TOPIC):
        fix = kills.advice
    last = last_failure(view.history)
    if code == "view.fix" and last and (way := way_on(view.history, last, ciuic, run)):
        return join([batch_line(last), way])
    if code == "view.fix" and fix:
        return Message("view.fix_known", fix=fix, ciuic=ciuic, run=run)
    if code == "resume.declare" and view.config:
        how = Message(code, advice=_advice(view.observation, view.history, view.config, ciuic, run))
        own = view.state is RunState.FAILED and cause and cause.verdict.cause in _OWN_ERRORS
        return join([fix, join([Message("view.fix_first") if own else "", how], "lines")], "space")
    if code in {"resume.fix_not_loaded", "resume_check.fix_stopped"}:
        accept = acceptance(view.history, view.config) if view.config else ""
        return Message(code, ciuic=ciuic, run=run, accept=accept)
    if code == "limits.resume_with":
        subject = subject_of(view.observation.job.reason)
        return Message(code, ciuic=ciuic, run=run, advice=remedy(subject), setting=setting_of(subject))
    return Message(code, ciuic=ciuic, run=run) if code else ""


def _manual_step(view: RunView) -> str:
    job, failure = view.observation.job, view.history.open_failure
    if view.state.final and view.state is not RunState.COMPLETED and _would_start_over(view):
        return "resume.declare"
    if view.state is RunState.FAILED:
        if code := _RESUME_ADVICE.get(code_of(view.history.reason)):
            return code
        damaged = view.config and failure and verifiable(view.config, failure.verdict)
        return "view.fix_checkpoint" if damaged else "view.fix"
    if view.state in {RunState.CANCELLED, RunState.PAUSED}:
        return "view.resume"
    if job.state is JobState.HELD and not job.suspended and not view.state.final:
        return "limits.resume_with" if never_clears(job.reason) else "view.held"
    return "integrity.next" if view.state is RunState.COMPLETED and unrepaired(view.history) else ""


def _would_start_over(view: RunView) -> bool:
    return view.config is not None and would_start_over(view.observation, view.history, view.config)


def _name(action: Action) -> str:
    return Message(f"view.action_{type(action).__name__}")


def _with_reason(name: str, reason: str, lang: str) -> str:
    return localize(join([name, reason], "colon"), lang)
