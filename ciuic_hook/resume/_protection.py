"""Keeps a second instance of a checkpoint on its file system, and puts it back."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

from ciuic_hook.resume._access import is_exposed, make_folders, make_private, tighten
from ciuic_hook.resume._entries import Entry
from ciuic_hook.resume._records import ENTRIES, RECORDS, stores
from ciuic_hook.resume._space import free_space

_FICLONE = 0x40049409
SMALL = 65_536  # smaller files are always copied: programs rewrite markers such as `latest` in place
_SET_ASIDE = 2  # restarts whose incomplete files are kept


def files_under(path: str) -> Iterator[str]:
    """The file itself, or all files in the directory."""
    if os.path.isfile(path):
        yield path
    for parent, folders, names in os.walk(path):
        folders[:] = [name for name in folders if not name.startswith(".ciuic-")]
        yield from (os.path.join(parent, name) for name in names)


def stamp(path: str) -> list[int] | None:
    """Size and modification time; None if the file is not there."""
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return [status.st_size, status.st_mtime_ns]


def stamps(folder: str, paths: Iterable[str]) -> dict[str, list[int]]:
    """`Entry.files` for these files and directories."""
    found = ((file, stamp(file)) for path in paths for file in files_under(path))
    return {os.path.relpath(file, folder): value for file, value in found if value is not None}


def damaged(save: Entry, folder: str | None = None, *, exact: bool = True) -> list[str]:
    """The files of the checkpoint that are missing or changed. Without `exact`, only sizes count."""
    compared = 2 if exact else 1
    return [
        name
        for name, expected in save.files.items()
        if (stamp(os.path.join(folder or save.folder, name)) or [])[:compared] != expected[:compared]
    ]


def detach(path: str, suffix: str = "") -> None:
    """Before `path` is written again: unlink files that have another link, which a write would change too."""
    for file in files_under(path):
        if file.endswith(suffix) and not os.path.islink(file) and os.stat(file).st_nlink > 1:
            os.unlink(file)


def _clone(source: str, target: str, reserve: int) -> None:
    """An independent copy on disk; it shares blocks where it can, and else leaves `reserve` bytes free."""
    os.close(os.open(target, os.O_WRONLY | os.O_CREAT, 0o600))
    try:
        with open(source, "rb") as old, open(target, "wb") as new:
            fcntl.ioctl(new.fileno(), _FICLONE, old.fileno())
    except OSError:
        size, folder = os.path.getsize(source), os.path.dirname(target)
        free = free_space(folder) if reserve and size >= SMALL else shutil.disk_usage(folder).free
        if size + reserve > free > 0:
            raise OSError(f"{free} bytes are free, too few for a copy of {source} and another save") from None
        shutil.copyfile(source, target)
    if os.path.getsize(target) >= SMALL:
        with open(target, "rb") as file:
            os.fsync(file.fileno())


def _copy_status(source: str, target: str, *, private: bool) -> None:
    """A mode means the same only with the same group."""
    status = os.stat(source)
    with contextlib.suppress(OSError):
        os.chown(target, -1, status.st_gid)
    if private or os.stat(target).st_gid != status.st_gid:
        os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    else:
        shutil.copystat(source, target)


def _duplicate(source: str, target: str, *, link: bool, reserve: int = 0, private: bool = False) -> None:
    """Create or replace `target` atomically."""
    os.makedirs(os.path.dirname(target), exist_ok=True)
    partial = os.path.join(os.path.dirname(target), f".ciuic-{os.getpid()}")
    try:
        if link and os.path.getsize(source) >= SMALL:
            if private:
                tighten(source)
            os.link(os.path.realpath(source), partial)
        else:
            _clone(source, partial, reserve)
            _copy_status(source, partial, private=private)
        os.replace(partial, target)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(partial)


class Protection:
    """The kept checkpoints of one run: in its run directory, or else beside or in the program's output."""

    def __init__(self, run_directory: str, at: tuple[int, int] = (0, 0)) -> None:
        self.at = at  # the generation that is being started
        self._run = run_directory

    def find(self, save: Entry) -> str:
        """The directory with an undamaged kept instance of the checkpoint, "" if there is none."""
        places = (
            os.path.join(store, "kept", save.training, save.name) for store in self._stores(save.folder)
        )
        return next((at for at in places if os.path.isdir(at) and not damaged(save, at, exact=False)), "")

    def _intact(self, save: Entry) -> str:
        """As `find`, but not a link that was written through."""
        place = self.find(save)
        return place if place and not damaged(save, place) else ""

    def kept_path(self, save: Entry) -> str:
        """The counterpart of `save.path` in the kept instance, "" if there is none."""
        place = self.find(save)
        return place and os.path.normpath(os.path.join(place, os.path.relpath(save.path, save.folder)))

    def keep(self, save: Entry, *, link: bool, source: str = "") -> None:
        """Keep the checkpoint, as hard links or as a copy. `source`: another folder that has its files.

        Raises:
            OSError: no place can take it, or it changed meanwhile.
        """
        if not save.files or self.find(save):
            return
        error = OSError(f"no writable directory on the file system of {save.folder}")
        for store in self._usable(save.folder):
            try:
                make_private(store)
                parent = os.path.join(store, "kept", save.training)
                self._keep_in(parent, replace(save, folder=source or save.folder), link=link)
            except OSError as found:  # noqa: PERF203 - bind mounts share a device, but not links
                error = found
                _remove_if_empty(store, save.training)
            else:
                return
        raise error

    def separate(self, save: Entry) -> None:
        """Replace the kept hard links by copies, which survive overwriting in place."""
        place = self.find(save)
        for name in save.files if place else ():
            path = os.path.join(place, name)
            if os.stat(path).st_nlink > 1:
                _duplicate(path, path, link=False, reserve=size_of(save))

    def restore(self, save: Entry, *, link: bool, set_aside: bool = True) -> bool:
        """Put back what is damaged; whether the checkpoint is whole now. Replaced files are set aside."""
        names = damaged(save)
        place = self._intact(save) if names else ""
        if not place:
            return not names
        paths = [os.path.join(save.folder, name) for name in names]
        if set_aside:
            self.set_aside(save.folder, [path for path in paths if os.path.lexists(path)])
        for name in names:
            target = os.path.join(save.folder, name)
            make_folders(os.path.dirname(target), save.access)
            _duplicate(os.path.join(place, name), target, link=link, private=is_exposed(target, save.access))
        return True

    def set_aside(self, folder: str, paths: Collection[str], *, _suffix: str = "") -> str:
        """Move incomplete files out of the program's sight, and return where to."""
        error = None
        for store in self._usable(folder) if paths else ():
            parent = os.path.join(store, "incomplete")
            place = os.path.join(parent, "a{:04d}-g{:04d}".format(*self.at), f"{time.time_ns()}{_suffix}")
            try:
                make_private(store)
                make_private(place)  # another process may have removed the empty store meanwhile
                for path in paths:
                    target = os.path.join(place, os.path.relpath(path, folder))
                    os.makedirs(os.path.dirname(target), exist_ok=True)
                    os.rename(path, target)
            except OSError as found:
                error = found
                continue
            for name in sorted(os.listdir(parent))[:-_SET_ASIDE]:
                shutil.rmtree(os.path.join(parent, name), ignore_errors=True)
            return place
        if error is not None:
            raise error
        return ""

    def release(
        self, training: str, folders: Iterable[str], but: Collection[str] = (), *, until: str = ""
    ) -> None:
        """Remove the kept checkpoints of a training that wrote to `folders`, except those named or after `until`."""
        for store in self._all_stores(folders):
            for part in () if but else (RECORDS, ENTRIES):
                remove_copies(store, training, lambda name: not until or name < until, part)
            remove_copies(store, training, lambda name: name not in but and (not until or name < until))

    def _release_all(self, trainings: Collection[str], folders: Iterable[str], but: Collection[str]) -> None:
        """As `release` for each training, with one listing of each place."""
        for store in self._all_stores(folders):
            for training in names_in(os.path.join(store, RECORDS)):
                remove_copies(store, training, bool, RECORDS)
            for training in names_in(os.path.join(store, "kept")):
                if training in trainings:
                    remove_copies(store, training, lambda name: name not in but)

    def _tighten(self, folders: Iterable[str]) -> None:
        """Earlier releases left these open to other users."""
        for store in (*self._all_stores(folders), os.path.join(self._run, "restored")):
            tighten(store)

    def _all_stores(self, folders: Iterable[str]) -> set[str]:
        return {store for folder in folders for store in self._stores(folder)}

    def _stores(self, folder: str) -> list[str]:
        return stores(self._run, folder)

    def _usable(self, folder: str) -> Iterator[str]:
        device = os.stat(folder).st_dev
        for store in self._stores(folder):
            parent = os.path.dirname(store)
            if os.access(parent, os.W_OK) and os.stat(parent).st_dev == device:
                yield store

    @staticmethod
    def _keep_in(parent: str, save: Entry, *, link: bool) -> None:
        os.makedirs(parent, exist_ok=True)
        partial = tempfile.mkdtemp(prefix="partial-", dir=parent)
        try:
            for name in save.files:
                source, target = os.path.join(save.folder, name), os.path.join(partial, name)
                _duplicate(source, target, link=link, reserve=0 if link else size_of(save))
            if damaged(save, partial, exact=False) or (not link and damaged(save)):
                raise OSError(f"{save.path} changed while it was copied")
            shutil.rmtree(os.path.join(parent, save.name), ignore_errors=True)
            os.rename(partial, os.path.join(parent, save.name))
        finally:
            shutil.rmtree(partial, ignore_errors=True)


def size_of(save: Entry) -> int:
    """Also what the program's next save needs."""
    return sum(size for size, _ in save.files.values())


def names_in(directory: str) -> list[str]:
    try:
        return os.listdir(directory) if os.path.isdir(directory) else []
    except FileNotFoundError:  # another process releases it too
        return []


def remove_copies(store: str, training: str, unwanted: Callable[[str], bool], part: str = "kept") -> None:
    parent = os.path.join(store, part, training)
    for name in filter(unwanted, names_in(parent)):
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(parent, name))
        shutil.rmtree(os.path.join(parent, name), ignore_errors=True)
    _remove_if_empty(store, training, part)


def _remove_if_empty(store: str, training: str, part: str = "kept") -> None:
    for directory in (os.path.join(store, part, training), os.path.join(store, part), store):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
