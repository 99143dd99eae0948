"""`ciuic logs`: print or follow the merged logs of a run."""

import re
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import NameOrNewest, Where, fail, find, wait

if TYPE_CHECKING:
    from ciuic.formats.layout import RunDir

_LOOK_S = 0.5  # between two polls of the logs
_FIRST_LINES = 20  # of a followed log


def logs(  # noqa: PLR0913, PLR0917 - each is an option of the command
    run: NameOrNewest = "",
    root: Where = None,
    attempt: Annotated[int, typer.Option(min=-1, help="Attempt; 0 is the newest, -1 all.")] = 0,
    node: Annotated[str, typer.Option(help="Only this node.")] = "",
    rank: Annotated[int, typer.Option(min=-1, help="Only this rank; -1 is all.")] = -1,
    grep: Annotated[str, typer.Option(help="Only lines that match this regular expression.")] = "",
    tail: Annotated[int, typer.Option(min=0, help="Only the last N lines; 0 is all.")] = 0,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
    following: Annotated[
        bool, typer.Option("--follow", "-f", help="Follow new output until the run ends.")
    ] = False,
    lang: Lang = "",
) -> None:
    """Print the logs of all nodes of an attempt, merged by time."""
    del lang  # its messages ask what is spoken
    from ciuic.cli.supervision.log_merge import NoSuchLogError, Wanted, follow, merged

    try:
        pattern = re.compile(grep) if grep else None
    except re.error as error:
        raise typer.BadParameter(f"{grep}: {error}", param_hint="--grep") from None
    wanted = Wanted(attempt=attempt, node=node, rank=rank, pattern=pattern, as_json=as_json)
    place = find(root, run)
    try:
        lines = (
            follow(place, wanted, tail or _FIRST_LINES, _until_ended(place))
            if following
            else merged(place, wanted, tail)
        )
        for line in lines:
            sys.stdout.write(line)
            if following:
                sys.stdout.flush()
    except BrokenPipeError:  # `ciuic logs … | head`
        sys.stdout = None
    except KeyboardInterrupt:
        return
    except (NoSuchLogError, OSError) as error:
        fail("logs", error)


def _until_ended(run: "RunDir") -> Callable[[], bool]:
    """Waits for the next poll. False one poll after the run's end, which brings its last lines."""
    from ciuic.formats.journal.file import JournalReader
    from ciuic.formats.journal.history import History
    from ciuic.formats.journal.replay import fold
    from ciuic.formats.protocol.heartbeat import read_beat
    from ciuic.formats.run_id import supervisor_root
    from ciuic.supervisor.adapters.leadership import current_holder
    from ciuic.supervisor.core.policy.guards import ended

    journal, history, over = JournalReader(run.journal), History(), False

    def pause() -> bool:
        nonlocal history, over
        if over:
            return False
        history = fold(journal.new(), history)
        over = ended(history) or not run.config.exists()
        if not over and current_holder(supervisor_root(run)) is None:  # then nobody records the end
            paths = list(run.attempt(history.at[0]).beats.glob("*"))
            over = bool(paths) and all(beat and beat.done_code is not None for beat in map(read_beat, paths))
        return wait(_LOOK_S)

    return pause
