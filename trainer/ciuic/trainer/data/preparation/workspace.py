"""The hidden folder beside the target in which output grows, with checkpoints to continue from."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from ciuic.config.sections.data import INDEX, TOKENIZER
from ciuic.messages import Message
from ciuic.system import files
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.preparation.output import NoteEntry
from ciuic.trainer.data.preparation.plan import Position
from ciuic.trainer.data.preparation.shards import SplitState
from ciuic.trainer.data.preparation.workers import WorkerKilledError

SPLITS = ("train", "validation")
_CHECKPOINT = "progress.json"
_LOCK = "lock"


@dataclass(kw_only=True)
class State:
    """A checkpoint. `sizes` has the valid length of each output file; `notes` a count and first location each."""

    fingerprint: str
    position: Position = field(default_factory=Position)
    splits: dict[str, SplitState] = field(default_factory=lambda: {name: SplitState() for name in SPLITS})
    sizes: dict[str, int] = field(default_factory=dict)
    layouts: dict[str, int] = field(default_factory=dict)
    notes: dict[str, NoteEntry] = field(default_factory=dict)
    encodings: dict[str, str] = field(default_factory=dict)
    unused: list[str] = field(default_factory=list)

    @property
    def records(self) -> int:
        return sum(split.records for split in self.splits.values())


_STATE = TypeAdapter(State)


def partial_folder(target: Path) -> Path:
    target = target.resolve()
    return target.parent / f".{target.name}.partial"


@contextmanager
def workspace(target: Path) -> Iterator[Path]:
    """The locked folder. It survives a failure only if the same command can continue from it."""
    folder = partial_folder(target)
    folder.mkdir(parents=True, exist_ok=True)
    lock = files.FileLock(folder / _LOCK)
    if not lock.acquire():
        raise PrepareError(Message("prepare.locked", target=target))
    try:
        yield folder
    except BaseException as error:
        bad_input = isinstance(error, PrepareError) and not isinstance(error, WorkerKilledError)
        if bad_input or not (folder / _CHECKPOINT).exists():
            shutil.rmtree(folder, ignore_errors=True)
        raise
    finally:
        lock.release()


def restore(folder: Path, fingerprint: str) -> State:
    """Roll the folder back to its checkpoint, or empty it if that is damaged or belongs to other input."""
    try:
        state = _STATE.validate_json((folder / _CHECKPOINT).read_bytes())
        intact = all((folder / name).stat().st_size >= size for name, size in state.sizes.items())
    except (FileNotFoundError, ValueError):
        intact = False
    if not intact or state.fingerprint != fingerprint:
        (folder / _CHECKPOINT).unlink(missing_ok=True)
        state = State(fingerprint=fingerprint)
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name in state.sizes:
            os.truncate(path, state.sizes[path.name])
        elif path.name not in {_LOCK, _CHECKPOINT}:
            path.unlink()
    return state


def checkpoint(folder: Path, state: State) -> None:
    """Record the state. The shards must be synced already."""
    state.sizes = {
        path.name: path.stat().st_size for path in (*folder.glob("*.bin"), *folder.glob(TOKENIZER))
    }
    files.replace_file(folder / _CHECKPOINT, _STATE.dump_json(state))


def publish(folder: Path, target: Path, index: dict[str, Any]) -> None:
    files.replace_json(folder / INDEX, index)
    target = folder.rename(target.resolve())
    for name in (_CHECKPOINT, _LOCK):
        (target / name).unlink(missing_ok=True)
    files.sync_directory(target.parent)
