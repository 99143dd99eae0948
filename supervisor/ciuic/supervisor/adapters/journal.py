"""Appends to a run's journal and keeps its replayed state current."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from ciuic.formats.journal.events import Body, Event, RequestDone, RunCreated
from ciuic.formats.journal.file import Journal
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply, fold
from ciuic.formats.layout import RunDir
from ciuic.messages import Message


class JournalLostError(ValueError):
    """Nothing may rest on this journal; the message says why."""


def journal_trouble(run: RunDir, history: History) -> str:
    """Why nothing may rest on this run's journal, "" when something may. `history`: its fold.

    A run appears with its first event in it, so that a journal without one was damaged later.
    """
    name = run.journal.name
    try:
        if run.journal.stat().st_size == 0:
            return Message("daemon.journal_empty", name=name)
    except FileNotFoundError:
        return Message("daemon.journal_missing", name=name)
    return "" if history.run else Message("daemon.journal_headless", name=name)


class EventLog(Protocol):
    """A run's replayed state, and where its next events go."""

    run: RunDir
    history: History

    def append(self, body: Body) -> None: ...


class JournalWriter:
    """Appends events to a run's journal. `history` changes only after an event is written durably.

    `guard` runs before each write: an overtaken supervisor writes nothing. `beginning` replaces a lost first event.

    Raises:
        JournalLostError: the journal is missing, empty or without its beginning, and there is no replacement.
    """

    def __init__(
        self,
        run: RunDir,
        *,
        clock: Callable[[], float],
        epoch: int,
        guard: Callable[[], None],
        beginning: RunCreated | None = None,
    ) -> None:
        self.run = run
        self.guard = guard
        self.error: OSError | None = None  # of a failed append, whoever caught it
        self.date: Callable[[Body, History], Body] = lambda body, _: body  # adds when it happened
        guard()
        if beginning is None and not run.journal.exists():  # opening it would make one
            raise JournalLostError(journal_trouble(run, History()))
        self._journal = Journal(run.journal, clock=clock, epoch=epoch)
        events = self._journal.replay()
        self.history: History = replace(fold(events), damaged=tuple(self.problems))
        # Epochs count per root. After a move, the events of a lower one would be ignored.
        self._journal.epoch = max(epoch, self.history.epoch)
        try:
            if trouble := journal_trouble(run, self.history):
                if beginning is None:
                    raise JournalLostError(trouble)
                self.append(beginning)
        except BaseException:
            self._journal.close()
            raise
        self.answered = {event.body.id for event in events if isinstance(event.body, RequestDone)}

    @property
    def problems(self) -> list[str]:
        """Lines of the journal that could not be read."""
        return self._journal.reader.problems

    def append(self, body: Body, at: float | None = None) -> None:
        """Write one event durably; the history moves with it."""
        self.guard()
        try:
            event = self._journal.append(self.date(body, self.history), at)
        except OSError as error:
            self.error = error
            raise
        self.history = apply(self.history, event)
        if isinstance(body, RequestDone):
            self.answered.add(body.id)

    def close(self) -> None:
        self._journal.close()


class MemoryJournal:
    """Holds alert events while the journal cannot be written. `move_to` drops each only after writing it."""

    def __init__(self, run: RunDir, history: History, clock: Callable[[], float]) -> None:
        self.run, self.history, self._clock = run, history, clock
        self._held: deque[Event] = deque()

    def append(self, body: Body) -> None:
        event = Event(seq=0, time=self._clock(), epoch=self.history.epoch, body=body)
        self._held.append(event)
        self.history = apply(self.history, event)

    def move_to(self, journal: JournalWriter) -> None:
        """Write the events with their own times. After an error, the next call continues with the rest."""
        while self._held:
            journal.append(self._held[0].body, self._held[0].time)
            self._held.popleft()
