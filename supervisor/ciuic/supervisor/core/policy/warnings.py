"""Journals and alerts each warning once, until it is withdrawn."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from ciuic.formats.journal.history import History
from ciuic.formats.journal.warnings import KEY, Warned
from ciuic.messages import Message
from ciuic.supervisor.core.alerting.alert import alert_of
from ciuic.supervisor.core.detect.batches import skip_warnings
from ciuic.supervisor.core.detect.disk import disk_warnings
from ciuic.supervisor.core.detect.failing_save import failing_save
from ciuic.supervisor.core.detect.gpus import contained_errors
from ciuic.supervisor.core.detect.kills import kill_warnings
from ciuic.supervisor.core.detect.loss_jump import loss_jumps
from ciuic.supervisor.core.detect.memory import memory_warning
from ciuic.supervisor.core.detect.shared_folder import shared_folder
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model.actions import Action, Tell
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.policy.case import DecisionInput

# Each yields what holds now: a warning, or its withdrawal. A topic that it leaves out stays as it is.
SOURCES: tuple[Callable[[JudgeInput], Iterable[Warned]], ...] = (
    skip_warnings,
    kill_warnings,
    loss_jumps,
    disk_warnings,
    memory_warning,
    failing_save,
    shared_folder,
    contained_errors,
)


def new_events(inputs: JudgeInput) -> Iterator[Warned]:
    for source in SOURCES:
        yield from (
            item for item in source(inputs) if bool(item.reason) != (item.topic in inputs.history.warnings)
        )


def standing(case: DecisionInput) -> Iterator[Condition]:
    return map(_condition, case.history.warnings.values())


def alerts(history: History) -> tuple[Action, ...]:
    """Also for one that has been withdrawn since."""
    return tuple(
        Tell(alert=alert_of(history, replace(_condition(item), key=KEY + item.topic, place=f"n{number}")))
        for number, item in enumerate(history.unalerted, history.warnings_alerted + 1)
    )


def _condition(item: Warned) -> Condition:
    kind, advice = item.topic.partition(":")[0], item.advice and Message("alert.fix", fix=item.advice)
    return Condition(
        kind=kind, reason=item.reason, advice=advice, lasting=item.lasting, title=label("warning", kind)
    )
