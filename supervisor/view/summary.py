"""What a run is at, what comes next and what a person can do, in sentences: `explain` and the page say the same."""

from collections.abc import Sequence

from contract.config import RunConfig
from contract.journaling.history import History
from contract.states import Cause, JobState, RunState
from supervisor.core.detect.slurm_output import never_clears
from supervisor.core.messages.failures import sentence
from supervisor.core.messages.labels import SAVE_FIXES, STATES, VERDICTS, word
from supervisor.core.messages.legacy import chinese, failures_of
from supervisor.core.model.actions import Action
from supervisor.core.model.observation import Observation
from supervisor.core.model.serialization import judgement
from supervisor.core.model.verdict import Verdict
from supervisor.view.effective_state import kept_true
from supervisor.view.labels import text


def meaning(history: History, observation: Observation, verdict: Verdict, lang: str) -> str:
    """What the look means: the run's state when it is over, else the verdict, with the reason."""
    final = history.state.final
    if lang != "zh":
        said = (history.state.value, history.reason) if final else (verdict.kind.value, verdict.reason)
        return ": ".join(part for part in said if part)
    if final:
        said = (word(STATES, history.state, lang), chinese(history.reason, failures_of(history)))
    else:
        said = (word(VERDICTS, verdict.kind, lang), reason_of(history, observation, verdict, lang))
    return "：".join(part for part in said if part)


def reason_of(history: History, observation: Observation, verdict: Verdict, lang: str) -> str:
    """The verdict's reason in the reader's language."""
    if lang != "zh":
        return verdict.reason
    if verdict.failed or verdict.told:
        return sentence(judgement(observation, verdict), lang)
    return chinese(verdict.reason, failures_of(history))


def coming(actions: Sequence[Action], lang: str, history: History) -> list[str]:
    """What is done, or would be, each with its reason."""
    failures = failures_of(history)
    found = []
    for action in actions:
        name, reason = text(type(action).__name__, lang), getattr(action, "reason", "")
        said = chinese(reason, failures) if lang == "zh" else reason
        found.append(f"{name}{'：' if lang == 'zh' else ': '}{said}" if said else name)
    return found


def advice(
    history: History, observation: Observation, shown: tuple[Verdict, RunConfig] | None, lang: str, ciuic: str
) -> str:
    """What a person can do where nothing is done by itself; "" when there is nothing. `ciuic`: how the reader calls us."""
    if shown is not None and (key := _unanswered(history, *shown)):
        return text(key, lang, ciuic=ciuic, run=history.run)
    if history.saves_failing and history.save_failure and not history.state.final:
        cause = history.save_failure.cause
        return word(SAVE_FIXES, cause if cause in SAVE_FIXES else "", lang)
    key = _for_people(history, observation)
    return text(key, lang, ciuic=ciuic, run=history.run) if key else ""


def _unanswered(history: History, verdict: Verdict, config: RunConfig) -> str:
    """Of a failure that no supervisor will answer."""
    if not verdict.failed or history.state.final or kept_true(config):
        return ""
    return "yours" if config.metadata.watched else "yours-alone"


def _for_people(history: History, observation: Observation) -> str:
    job = observation.job
    if history.state is RunState.FAILED:
        return "fix-checkpoint" if _lacks_checkpoint(history) else "fix"
    if history.state in {RunState.CANCELLED, RunState.PAUSED}:
        return "resume"
    if job.state is JobState.HELD and not history.state.final:
        return "never-starts" if never_clears(job.reason) else "held"
    return ""


def _lacks_checkpoint(history: History) -> bool:
    failure = history.open_failure
    return failure is not None and failure.verdict.cause == Cause.CHECKPOINT
