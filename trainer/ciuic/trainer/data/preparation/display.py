"""Progress on standard error: a bar in a terminal, an occasional line in a batch job's log."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from rich import progress as widgets
from rich.console import Console

from ciuic.messages import text
from ciuic.trainer.data.preparation.plan import Progress

_BAR_INTERVAL_S = 0.1
_LOG_INTERVAL_S = 10.0


@contextmanager
def progress_display() -> Iterator[Progress]:
    console = Console(stderr=True)
    columns = (
        *widgets.Progress.get_default_columns(),
        widgets.DownloadColumn(),
        widgets.TransferSpeedColumn(),
    )
    # No refresh thread and no redirection: worker processes are forked while the bar is shown.
    bar = widgets.Progress(
        *columns,
        console=console,
        auto_refresh=False,
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
    )
    task, current, shown = bar.add_task("", visible=False), "", time.monotonic()
    interval = _BAR_INTERVAL_S if console.is_interactive else _LOG_INTERVAL_S

    def update(stage: str, done: int, total: int) -> None:
        nonlocal current, shown
        if stage != current:
            current = stage
            bar.reset(task, description=text(stage), completed=done, total=total, visible=True)
        if time.monotonic() - shown < interval:
            return
        shown = time.monotonic()
        bar.update(task, completed=done, refresh=True)
        if not console.is_interactive:
            console.out(
                f"{text(stage)}: {done / 1e6:,.0f}/{total / 1e6:,.0f} MB ({done / max(total, 1):.0%})"
            )

    with bar if console.is_interactive else nullcontext():
        yield update
