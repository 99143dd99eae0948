"""Journals and alerts each warning once, until it is withdrawn."""

from collections.abc import Callable, Iterable, Iterator

from contract.journaling._warnings import KEY, Warned
from contract.journaling.history import History
from contract.messages import Message
from supervisor.core.alerting.alert import build_alert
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


def alerts(history: History) -> tuple[Action, ...]:
    return tuple(
        Tell(
            alert=build_alert(
                history,
                key=KEY + item.topic,
                place=f"n{number}",
                title=label("warning", item.topic.partition(":")[0]),
                lines=[item.reason, item.advice and Message("alert.fix", fix=item.advice)],
            )
        )
        for number, item in enumerate(history.unalerted, history.warnings_alerted + 1)
    )
