"""Checkpoints that are complete once a marker beside them names their step, as Megatron's are."""

import glob
import re
from pathlib import Path

from ciuic.formats.checkpoints.pattern import CheckpointPattern, Match
from ciuic.system import files
from ciuic_hook.shared.programs import MARKER, Layout
from ciuic_hook.shared.saves.ledger import LedgerEntry

_STEP = r"(\d+)$"


class MarkedPattern(CheckpointPattern):
    """Matches only the checkpoint that the marker names. Later ones are unmarked."""

    def __init__(self, folder: str, layout: Layout, run: Path) -> None:
        super().__init__(f"{glob.escape(folder)}/{layout.glob}", _STEP, Path("/"), run)
        self.marker, self._required = Path(folder, layout.marker), layout.always_marked

    def matches(self) -> list[Match]:
        step = named_step(self.marker)
        if step is None:
            return [] if self._required else super().matches()
        return [item for item in super().matches() if item.step == step]

    def unmarked(self) -> list[Match]:
        step = named_step(self.marker)
        if step is None:
            return super().matches() if self._required else []
        return [item for item in super().matches() if (item.step or 0) > step]

    def vouches_for(self, files: dict[str, list[int]]) -> bool:
        """Whether the marker was written after a match's largest file. It is not, while a step is saved again."""
        try:
            return bool(files) and self.marker.lstat().st_mtime_ns >= max(files.values())[1]
        except FileNotFoundError:
            return False


def named_step(marker: Path) -> int | None:
    """None if it is missing, half-written or says `release`."""
    try:
        text = (
            marker.readlink().name.rpartition("-")[2]
            if marker.is_symlink()
            else marker.read_text("utf-8-sig", "replace")
        )
    except (FileNotFoundError, NotADirectoryError):
        return None
    return int(text) if re.fullmatch(r"\s*[0-9]{1,18}\s*", text) else None


def point_to(save: LedgerEntry) -> None:
    """Make the marker name this checkpoint, if it has one. A program loads nothing else."""
    marker = Path(save.folder, MARKER)
    if save.signature == MARKER and Path(save.path).is_dir() and named_step(marker) != save.step:
        files.replace_file(marker, str(save.step).encode())
