"""Commits a checkpoint atomically, surviving a kill at any system call. Imports no torch.

Order: shards, each synced; then, once all ranks have theirs, the manifest; then the removal of what retention gives up.
"""

from pathlib import Path

from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Manifest
from ciuic.formats.checkpoints.retention import Keep, Kept, doomed
from ciuic.formats.layout import RunDir
from ciuic.system import files

_UNMOUNTED = "its file system is not mounted (any more)"


class FencedError(Exception):
    """A later generation has started: this one's checkpoints do not count any more."""


class Place:
    """The directory that holds all checkpoints of a run, and the file system that it lies on.

    When a mount vanishes, the empty directory under it is still there: what is written into it is on the wrong disk, and
    hidden as soon as the mount is back.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._device = directory.stat().st_dev
        self._known: Path | None = None

    def remember(self, checkpoint: Path) -> None:
        """A checkpoint that is known to exist here."""
        self._known = checkpoint

    def check(self) -> None:
        """Nothing, when this is the place that it was.

        Raises:
            OSError: it is gone, or another one. A file system that was mounted anew and has our checkpoint is the same.
        """
        try:
            device = self._directory.stat().st_dev
        except FileNotFoundError:
            raise FileNotFoundError(f"{self._directory} is not there: {_UNMOUNTED}") from None
        if device != self._device and (self._known is None or not (self._known / manifest.NAME).exists()):
            raise FileNotFoundError(
                f"{self._directory} lies on another file system than before: {_UNMOUNTED}"
            )
        self._device = device


def publish(run: RunDir, content: Manifest) -> None:
    """Make the checkpoint exist. Every shard of every rank must be on disk.

    Raises:
        FencedError: a later generation has recorded its resume.
        OSError: the file system refused; the checkpoint does not exist.
    """
    refuse_if_fenced(run, (content.attempt, content.generation))
    files.sync_directory(run.checkpoints)
    manifest.publish(run.checkpoint(content.step, content.attempt, content.generation), content)


def refuse_if_fenced(run: RunDir, at: tuple[int, int]) -> None:
    """See `publish`."""
    later = max((key for key in manifest.read_resumes(run) if key > at), default=None)
    if later is not None:
        raise FencedError(f"generation {later[1]} of attempt {later[0]} has started since: fenced")


def prune(run: RunDir, keep: Keep, *, at: tuple[int, int]) -> str:
    """Remove what retention gives up, manifest first. Returns the error, or "": it costs room, not training."""
    try:
        refuse_if_fenced(run, at)
        resumes = manifest.read_resumes(run)
        found = []
        for directory in manifest.directories(run):
            seen = manifest.examine(directory, deep=False)
            writer = (seen.attempt, seen.generation)
            found.append(
                Kept(
                    name=directory.name,
                    step=seen.step,
                    writer=writer,
                    counts=seen.valid and manifest.in_lineage(seen.step, writer, resumes),
                    val_loss=seen.manifest.val_loss if seen.manifest else None,
                )
            )
        for name in doomed(found, keep, newest_writer=at):
            manifest.remove(run.checkpoints / name)
    except (OSError, ValueError, FencedError) as error:
        return str(error)
    return ""
