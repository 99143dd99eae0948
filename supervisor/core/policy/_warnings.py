"""Journals and alerts each warning once, until it is withdrawn."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from contract.journaling._warnings import KEY, Warned
from contract.journaling.history import History
from contract.messages import Message
from supervisor.core.alerting.alert import alert_of
from supervisor.core.detect._batches import skip_warnings
from supervisor.core.detect._disk import disk_warnings
from supervisor.core.detect._failing_save import failing_save
from supervisor.core.detect._kills import kill_warnings
from supervisor.core.detect._loss_jump import loss_jumps
from supervisor.core.detect._memory import memory_warning
from supervisor.core.detect._shared_folder import shared_folder
from supervisor.core.detect.gpus import _contained_errors
from supervisor.core.messages._labels import label
from supervisor.core.model._context import Look
from supervisor.core.model.actions import Action, Tell
from supervisor.core.model.condition import Condition
from supervisor.core.policy.case import Case

# Each yields what holds now: a warning, or its withdrawal. A topic that it leaves out stays as it is.
SOURCES: tuple[Callable[[Look], Iterable[Warned]], ...] = (
    skip_warnings,
    kill_warnings,
    loss_jumps,
    disk_warnings,
    memory_warning,
    failing_save,
    shared_folder,
    _contained_errors,
)


def news(look: Look) -> Iterator[Warned]:
    for source in SOURCES:
        yield from (
            item for item in source(look) if bool(item.reason) != (item.topic in look.history.warnings)
        )


def standing(case: Case) -> Iterator[Condition]:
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
