"""What `run --follow` and `submit --follow` hand over to the supervisor's command line, which follows the run."""

import signal
from dataclasses import dataclass
from typing import Annotated

import typer

from contract.layout import RunDir

Follow = Annotated[
    bool,
    typer.Option(
        "--follow",
        help="Supervise the run and show its output until it ends. Ctrl-C saves and pauses; a second one cancels.",
    ),
]


class Interrupts:
    """Counts Ctrl-C from now on. The first two are requests to the run; only a third ends this command."""

    def __init__(self) -> None:
        self.count = 0
        signal.signal(signal.SIGINT, self._take)

    def _take(self, _number: int, _frame: object) -> None:
        self.count += 1
        if self.count > 2:
            raise KeyboardInterrupt


@dataclass(frozen=True, kw_only=True)
class Followed:
    """A run to follow from the event after `seq` and from this attempt; with `tail`, from its last lines."""

    run: RunDir
    interrupts: Interrupts | None
    seq: int = 0
    attempt: int = 1
    tail: int = 0
