"""What the demo shows: a progress bar on a terminal, a line now and then elsewhere; the alerts as they arrive."""

import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.panel import Panel
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Table

from ciuic import messages
from ciuic.formats.journal.events import Recovered
from ciuic.formats.layout import RunDir
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.view.labels import command_name
from ciuic.supervisor.view.load import read
from ciuic.supervisor.view.run_view import view_of

_PLAIN_EVERY_S = 5.0


class Display:
    """Prints the demo's progress, alerts and summary to one console, in one language."""

    def __init__(self, language: str) -> None:
        self.language = language
        self._console = Console(highlight=False)
        self._progress: Progress | None = None
        self._task: TaskID | None = None
        self._target = 0
        self._plain_at = 0.0

    def _text(self, key: str, **values: Any) -> str:
        return messages.text(f"demo.{key}", self.language, **values)

    def say(self, word: str, **values: Any) -> None:
        """One sentence with the time of day."""
        text = self._text(word, **values)
        style = {"hurt": "magenta", "verdict": "yellow", "recovered": "green"}.get(word, "")
        self._console.print(
            f"[dim]{time.strftime('%H:%M:%S')}[/dim] {escape(text)}", style=style, soft_wrap=True
        )

    def alert(self, text: str) -> None:
        """An alert as the webhook server received it."""
        self._console.print(Panel(escape(text), title=self._text("alert"), border_style="cyan", expand=False))

    @contextmanager
    def progress(self, target: int) -> Iterator[None]:
        """The bar, for as long as the block runs; without a terminal, lines."""
        self._target = target
        if not sys.stdout.isatty():
            yield
            return
        columns = (BarColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
        with Progress(*columns, console=self._console, transient=True) as bar:
            self._progress, self._task = bar, bar.add_task("…", total=target)
            yield
        self._progress = None

    def update(self, rows: Sequence[Mapping[str, Any]], state: str) -> None:
        """Newest step, loss and speed."""
        last = rows[-1] if rows else None
        state = messages.localize(label("state", state), self.language)
        text = f"0/{self._target}  {state or '…'}"
        if last is not None:
            text = f"{last['step']}/{self._target}  loss {last['loss']:.3f}  {last['tokens_per_s']:,.0f} tokens/s  {state}"
        if self._progress is not None and self._task is not None:
            self._progress.update(self._task, completed=last["step"] if last else 0, description=text)
        elif time.monotonic() - self._plain_at >= _PLAIN_EVERY_S:
            self._plain_at = time.monotonic()
            self._console.print(f"         {text}")

    def summary(
        self,
        run: RunDir,
        recoveries: Sequence[Recovered],
        rows: Sequence[Mapping[str, Any]],
        alerts: Sequence[str],
        *,
        seconds: float,
    ) -> None:
        """What each fault cost, and where everything is."""
        table = Table(title=self._text("title"), title_justify="left")
        for name in ("fault", "detect", "restart", "repeated"):
            table.add_column(self._text(name))
        for number, item in enumerate(recoveries, start=1):
            table.add_row(
                str(number), f"{item.detect_s:.1f} s", f"{item.restart_s:.1f} s", str(item.repeated_steps)
            )
        self._console.print(table)
        now = time.time()
        share = view_of(read(run, now, time.monotonic(), slurm=None), now, supervised=False).ettr
        if share is not None:
            effective = self._text("effective_of", share=share, seconds=seconds)
            self._console.print(f"{self._text('effective')}: {effective}", soft_wrap=True)
        values = [row["val_loss"] for row in rows if "val_loss" in row]
        if rows and values:
            self._console.print(
                self._text("losses", first=rows[0]["loss"], last=rows[-1]["loss"], val=values[-1])
            )
        self._console.print(self._text("alerts", count=len(alerts)))
        self._console.print(f"{self._text('where')}: {run.path}", soft_wrap=True, markup=False)
        story = shlex.join([command_name(), "explain", run.run_id, "--root", str(run.path.parent)])
        self._console.print(f"{self._text('more')}: {story}", soft_wrap=True, markup=False)
