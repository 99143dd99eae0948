"""Watches `torch.save`: where the first checkpoint goes, and that none is overwritten without having been loaded."""

from __future__ import annotations

import os

from ciuic_hook.resume.run_context import RunContext, stop
from ciuic_hook.runtime.activity import STEPPED
from ciuic_hook.shared.saves.ledger import PATTERN, Kind, newest

_FEATURE = "guarding the checkpoint"


class Guard:
    """Stops the program before it overwrites a checkpoint that it has not loaded. In doubt, it counts as loaded."""

    def __init__(self, job: RunContext) -> None:
        entries = job.entries()
        save, restart = newest(entries, Kind.SAVED, PATTERN), newest(entries, Kind.RESTART)
        self._job = job
        self._save = save if job.settings.protect and save and restart and restart.save == save.name else None
        self._awaits_first = newest(entries, Kind.SAVED) is None
        self.protects = self._save is not None  # this start was given a checkpoint that it must load
        self._folder, files = (os.path.realpath(save.folder), save.files) if save else ("", {})
        self._files = tuple(os.path.join(self._folder, name) for name in files)
        self._sizes = {size for size, _ in files.values()}
        self._loaded = False
        self._flag = os.path.join(job.mailbox, f"loaded-{job.at[0]}-{job.at[1]}")  # another process may save

    def saved(self, target: object, observed: bool = False) -> None:
        """Report the first, so that a pattern that misses it is noticed before a restart begins at step 0."""
        unknown = self._job.settings.pattern or not (
            self._job.starts or observed
        )  # else it is recorded anyway
        if self._awaits_first and unknown and STEPPED.is_set() and isinstance(target, (str, os.PathLike)):
            self._awaits_first = False
            self._job.report(self._job.entry(Kind.WROTE, serial=0, path=os.path.abspath(target)))

    def loading(self, source: object) -> None:
        if self._loaded:
            return
        if not isinstance(source, (str, os.PathLike)):
            self._loaded = True
        elif os.path.isfile(source):
            beside = os.path.realpath(source).startswith(self._folder + os.sep)
            self._loaded = beside or os.path.getsize(source) in self._sizes  # a copy on a faster disk
        if self._loaded:
            os.close(os.open(self._flag, os.O_CREAT, 0o600))

    def saving(self, target: object) -> None:
        if (
            self._save is None
            or not isinstance(target, (str, os.PathLike))
            or os.environ.get("RANK", "0") != "0"
        ):
            return
        if os.path.realpath(target).removesuffix(".tmp") not in self._files:
            return
        if not (self._loaded or os.path.exists(self._flag)):
            stop(self._job.refusal(Kind.BEHIND, self._save))
        if not STEPPED.is_set():  # as nanoGPT does at every start
            self._job.report(self._job.entry(Kind.RESAVED, serial=0))
