"""What the checks of resumes have found, as messages."""

import json
import shlex
from functools import reduce

from ciuic.config import RunConfig
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.history import History
from ciuic.messages import Message, join
from ciuic.supervisor.core.messages.snapshots import resumed
from ciuic_hook.shared.verification.result import (
    BATCH,
    DATA,
    EVERYTHING,
    GRADIENTS,
    LOSS,
    OPTIMIZER,
    POSITION,
    PROGRESS,
    RATE,
    SCHEDULE,
    TOTAL,
    WEIGHTS,
    losses,
)

PARTS = {WEIGHTS, OPTIMIZER, SCHEDULE, RATE, DATA, POSITION, BATCH, LOSS, PROGRESS, TOTAL, GRADIENTS}
PARTS |= {"random state", "loss scale", "spike guard", "batch plan"}  # the built-in trainer's
SHOWN = 8


def listed(names: tuple[str, ...]) -> str:
    words = [Message(f"resume_check.part_{it.replace(' ', '-')}") if it in PARTS else it for it in names]
    return join([*words[:SHOWN], "…" if words[SHOWN:] else ""], "list")


def problems(check: ResumeChecked) -> list[str]:
    differs = Message("resume_check.differs", step=check.repeated_step, names=listed(check.differs))
    return [clause("lost", check.lost), differs if check.differs else ""]


def clause(kind: str, names: tuple[str, ...]) -> str:
    return Message(f"resume_check.{kind}", names=listed(names)) if names else ""


def clauses(at: tuple[int, int], step: int | None, check: ResumeChecked | None) -> list[str]:
    """About the generation `at`, which began at `step`. The most important comes first."""
    if check is None:  # a run's first start may be seen only after some steps
        return [Message("resume_check.missing")] if step and at > (1, 1) else []
    found = [
        Message("resume_check.verified") if check.result == "verified" else "",
        *problems(check),
        clause("changed", check.changed),
        Message("resume_check.unrecorded") if EVERYTHING in check.unchecked else "",
        clause("unchecked", tuple(name for name in check.unchecked if name != EVERYTHING)),
        clause("restored", check.restored),
    ]
    return list(filter(None, found)) if step or check.notable else []


def resume_lines(history: History, at: tuple[int, int]) -> list[str]:
    """Where a generation resumed and the result of its check, then further findings."""
    item = history.generation(*at)
    if item is None or (item.check and item.check.stops and not item.check.differs):  # it has not resumed
        return []
    step = item.check.step if item.check and item.resume_step is None else item.resume_step
    first, *rest = clauses(at, item.resume_step, item.check) or [""]
    return [resumed(step, item.tier, item.fallback, item.restored_from, first), *rest]


def event_line(check: ResumeChecked) -> str:
    return Message("resume_check.at", step=check.step, result=join(clauses(check.at, check.step, check)))


def acceptance(history: History, config: RunConfig) -> str:
    """The option of `resume` that accepts what has stopped the run."""
    checks = [it.check for it in history.generations if it.check and it.check.stops]
    names = losses(checks[-1].lost, checks[-1].differs) if checks else (WEIGHTS,)
    value = json.dumps([*dict.fromkeys([*config.checkpoint.accept_loss, *names])], ensure_ascii=False)
    return f"--set {shlex.quote(f'checkpoint.accept_loss={value}')}"


def lasting(history: History) -> str:
    """What the reader of a run's result must know."""
    return join([inexact(history), *(item.reason for item in history.warnings.values() if item.lasting)])


def inexact(history: History) -> str:
    """What all resumes of the run have lost, and the first repeated step that differed."""
    checks = (item.check for item in history.generations)
    if not (found := [check for check in checks if check and check.result == "inexact" and not check.stops]):
        return ""
    code, total = (
        "resume_check.several" if found[1:] else "resume_check.at",
        reduce(ResumeChecked.plus, found),
    )
    return Message(code, step=total.step, count=len(found), result=join(problems(total)))
