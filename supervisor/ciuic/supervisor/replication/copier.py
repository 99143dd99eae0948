"""One turn of the copier: the newest checkpoint to its place, old copies away, and a report of how it went."""

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Bounds, Checkpoint, in_lineage, read_resumes
from ciuic.formats.layout import RunDir, parse_checkpoint_name
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.messages import Message
from ciuic.replicas.folder import FolderStore
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.report import Mark, Report, read_report, write_report
from ciuic.replicas.saves import copy_name
from ciuic.replicas.store import Store, StoreError, Trouble
from ciuic.replicas.target import Kind, open_store, settings_of
from ciuic.supervisor.replication.saves import described, pinned, retained
from ciuic.supervisor.replication.send import Sender, prune
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.ledger import EntryReader, LedgerEntry, of_kind, trusted_saves
from ciuic_hook.shared.saves.ledger import Kind as EntryKind

_ANY = (1 << 62, 0)  # later than every generation
_SAY_S = 1.0  # between two reports of progress


class Copier:
    """Replicates one run's newest checkpoint to one kind of store, then prunes. The caller holds the lock."""

    def __init__(self, run: RunDir, kind: Kind, config: RunConfig, guard: Callable[[], None]) -> None:
        self._run, self._kind, self._config = run, kind, config
        self._settings = settings_of(config, kind)
        self._guard = guard
        self._said_at = time.monotonic()
        self._report = _last_report(run, kind)

    def turn(self, environment: Mapping[str, str] = os.environ) -> bool:
        """Copy what is newest now, if it is not there yet. Whether all is well; the report says what is not.

        Raises:
            OSError: not even the report can be written.
        """
        entries = EntryReader(str(self._run.saves)).read()
        source = newest(self._run) or next(reversed(trusted_saves(entries)), None)
        # What the supervisor takes for the newest. With NaN, there is nothing to copy of it.
        seen = of_kind(entries, EntryKind.SAVED) if alerts_only(self._config) else trusted_saves(entries)
        stamp = seen[-1].name if seen and not isinstance(source, Checkpoint) else ""
        if source is None:
            if stamp:
                self._say(stamp=stamp)
            return True
        self._say(behind_since=self._report.behind_since or time.time())
        try:
            store = open_store(self._config, self._kind, unique_name(self._run.path), environment)
            if isinstance(store, FolderStore) and self._report.newest and self._report.where == store.where:
                store.must_be_known()
            self._say(where=store.where)
            sent = self._send(store, source, entries)
        except StoreError as error:
            return self._failed(error.trouble, str(error))
        except OSError as error:  # of this run directory: a place tells its own troubles
            return self._failed(Trouble.SOURCE, str(error))
        self._say(
            newest=_mark(sent),
            stamp=stamp,
            copied_at=time.time(),
            was_behind_since=self._report.behind_since,
            behind_since=0.0,
            trouble=None,
            text="",
            tries=0,
            sending="",
        )
        return self._tidy(store, source)

    def _send(self, store: Store, source: Checkpoint | LedgerEntry, entries: list[LedgerEntry]) -> Checkpoint:
        if isinstance(source, Checkpoint):
            self._say(sending=source.path.name, sent=0, total=source.manifest.size if source.manifest else 0)
            self._sender(store).send(source)
            return source
        self._say(sending=copy_name(source), sent=0, total=sum(size for size, _ in source.files.values()))
        if isinstance(store, FolderStore):
            store.make_private()
        with pinned(self._run, source, f"for-{self._kind}") as place:
            found = described(self._run, self._config, entries, source, place)
            self._sender(store).send(found, copy_name(source))
        return found

    def _sender(self, store: Store) -> Sender:
        rate = self._settings.bandwidth_mb_s * 1e6
        pace = Pace(rate, clock=time.monotonic, wait=time.sleep)
        return Sender(store=store, pace=pace, guard=self._guard, moved=self._moved)

    def _tidy(self, store: Store, source: Checkpoint | LedgerEntry) -> bool:
        """Retention there. What cannot be removed is shown, and tried again with the next copy."""
        resumes = read_resumes(self._run)

        def counts(name: str) -> bool:
            step, attempt, generation = parse_checkpoint_name(name) or (0, 0, 0)
            return in_lineage(step, (attempt, generation), resumes)

        keep = self._settings.keep_last
        try:
            if isinstance(source, LedgerEntry):
                kept = retained(self._run, store, EntryReader(str(self._run.saves)).read(), source, keep)
                prune(store, keep=len(kept), counts=kept.__contains__, guard=self._guard)
            else:
                prune(store, keep=keep, counts=counts, guard=self._guard)
        except StoreError as error:
            self._say(trouble=error.trouble, text=Message("daemon.prune_failed", error=error))
            return False
        return True

    def _failed(self, trouble: Trouble, text: str) -> bool:
        tries, now = self._report.tries + 1, time.time()
        self._say(trouble=trouble, text=text, tries=tries, tried_at=now, sending="")
        return False

    def _moved(self, size: int) -> None:
        self._report = replace(self._report, sent=self._report.sent + size)
        if time.monotonic() - self._said_at >= _SAY_S:
            self._say()

    def _say(self, **changes: object) -> None:
        self._report = replace(self._report, **changes)  # type: ignore[arg-type]
        self._said_at = time.monotonic()
        write_report(self._run, self._kind, self._report)


def newest(run: RunDir) -> Checkpoint | None:
    """The newest valid checkpoint of the lineage (sizes; what is read for sending is compared as it passes)."""
    found = manifest.candidates(run, before=_ANY, bounds=Bounds(), deep=False, skipped=lambda _: None)
    return next(found, None)


def died(run: RunDir, kind: Kind, what: str, now: float) -> None:
    """The copier could not report its own end: whoever started it does."""
    report = _last_report(run, kind)
    write_report(
        run,
        kind,
        replace(
            report,
            behind_since=report.behind_since or now,
            trouble=Trouble.DIED,
            text=what,
            tries=report.tries + 1,
            tried_at=now,
            sending="",
        ),
    )


def _last_report(run: RunDir, kind: Kind) -> Report:
    try:
        return read_report(run, kind) or Report()
    except ValueError:  # damaged; what is written next is whole again
        return Report()


def _mark(source: Checkpoint) -> Mark:
    return (source.step, source.attempt, source.generation)
