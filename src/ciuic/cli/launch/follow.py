"""What `run --follow` and `submit --follow` hand over to the supervisor's command line, which follows the run."""

import os
import signal
from dataclasses import dataclass
from typing import Annotated

import typer

from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import VALID_ID
from ciuic.messages import text
from ciuic.system.machine import wrappers

Follow = Annotated[
    bool,
    typer.Option(
        "--follow",
        help="Supervise the run and show its output until it ends. Ctrl-C saves and pauses; a second one cancels.",
    ),
]


def _checked_id(value: str | None) -> str | None:
    if value is not None and not VALID_ID.fullmatch(value):
        raise typer.BadParameter(text("run_id.invalid", id=repr(value)))
    return value


RunId = Annotated[
    str | None,
    typer.Option(
        "--id",
        metavar="JOB",
        callback=_checked_id,
        help="Create the run with this id, or follow or continue it if it exists. SIGTERM then saves.",
    ),
]
NodeRank = Annotated[
    int | None,
    typer.Option(
        min=0, help="With --id on several nodes: this node's index. Default: the platform's variables."
    ),
]
MasterAddress = Annotated[
    str,
    typer.Option(metavar="HOST[:PORT]", help="With --id on several nodes: where the program reaches node 0."),
]


class Interrupts:
    """Records signals from its creation on. Two Ctrl-Cs are requests to the run; only a third ends this command.

    `saves`: SIGTERM is a request too. It always is for a container's command, whose exit kills a local job.
    """

    def __init__(self, *, saves: bool = False) -> None:
        self.count, self.terminated, self.hung_up = 0, False, False
        self.saves = saves or wrappers() == []
        self._terminals = list(filter(os.isatty, (1, 2)))
        signal.signal(signal.SIGINT, self._take)
        if self.saves:
            signal.signal(signal.SIGTERM, self._terminate)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
            signal.signal(signal.SIGHUP, self._hang_up)

    def _terminate(self, _number: int, _frame: object) -> None:
        self.terminated = True

    def _hang_up(self, _number: int, _frame: object) -> None:
        """Writing to a closed terminal would raise, perhaps before the run has a supervisor."""
        self.hung_up = True
        with open(os.devnull, "wb") as nowhere:
            for descriptor in self._terminals:
                if not os.isatty(descriptor):
                    os.dup2(nowhere.fileno(), descriptor)

    def _take(self, _number: int, _frame: object) -> None:
        self.count += 1
        if self.count > 2:
            raise KeyboardInterrupt


@dataclass(frozen=True, kw_only=True)
class Followed:
    """A run to follow from the event after `seq` and from this attempt; with `tail`, from its last lines.

    `continues`: if the run was interrupted, it continues on this machine. `repeated`: `--id` has found it.
    `detached`: `--id` without `--follow`, which returns once the run is under way. `node_rank`: of the node that this
    command is, among several.
    """

    run: RunDir
    interrupts: Interrupts | None
    seq: int = 0
    attempt: int = 1
    tail: int = 0
    continues: bool = False
    repeated: bool = False
    detached: bool = False
    node_rank: int | None = None
    command: tuple[str, ...] = ()  # that node's own
