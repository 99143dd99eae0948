"""Keeps a second instance of a checkpoint on its file system, and puts it back."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

from ciuic_hook.shared.saves.access import is_exposed, make_folders, make_private, tighten
from ciuic_hook.shared.saves.ledger import PATTERN, LedgerEntry
from ciuic_hook.shared.saves.records import ENTRIES, RECORDS, stores
from ciuic_hook.shared.saves.space import free_space

_FICLONE = 0x40049409
SMALL = 65_536  # smaller files are always copied: programs rewrite markers such as `latest` in place
MOVED, ORIGIN = "incomplete", ".json"  # see `moved`
UNFINISHED = "unfinished-"  # before a training's name: the place of copies that outlive the run
_ROTATED = 3  # so many originals may be deleted between two checks of the room
# The large files that a library's save is expected to write every time, relative to its folder.
_REWRITTEN = re.compile(
    r"\.|.*_states\.pt|[^/]*\.distcp|(optimizer|(pytorch_|adapter_)?model)[-_\dof]*\.(pt|bin|safetensors)"
)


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
    """`LedgerEntry.files` for these files and directories."""
    found = ((file, stamp(file)) for path in paths for file in files_under(path))
    return {os.path.relpath(file, folder): value for file, value in found if value is not None}


def last_change(path: str) -> list[int]:
    """The newest stamp of a file, or of a directory and its files. Empty if it is not there."""
    found = filter(None, map(stamp, (path, *files_under(path))))
    return max(found, key=lambda value: value[::-1], default=[])


def damaged(save: LedgerEntry, folder: str | None = None, *, exact: bool = True) -> list[str]:
    """The files of the checkpoint that are missing or changed. Without `exact`, only sizes count."""
    compared = 2 if exact else 1
    return [
        name
        for name, expected in save.files.items()
        if (stamp(os.path.join(folder or save.folder, name)) or [])[:compared] != expected[:compared]
    ]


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
        self._last: LedgerEntry | None = None
        self._unlinked: dict[str, str] = {}  # by `detach`: each file, and our link to it
        self._needed = 0  # by the next save: the size of the largest one so far

    def find(self, save: LedgerEntry) -> str:
        """The directory with an undamaged kept instance of the checkpoint, "" if there is none."""
        places = (
            os.path.join(store, "kept", save.training, save.name) for store in self._stores(save.folder)
        )
        return next((at for at in places if os.path.isdir(at) and not damaged(save, at, exact=False)), "")

    def intact(self, save: LedgerEntry) -> str:
        """As `find`, but not a link that was written through."""
        place = self.find(save)
        return place if place and not damaged(save, place) else ""

    def kept_path(self, save: LedgerEntry) -> str:
        """The counterpart of `save.path` in the kept instance, "" if there is none."""
        place = self.find(save)
        return place and os.path.normpath(os.path.join(place, os.path.relpath(save.path, save.folder)))

    def keep(self, save: LedgerEntry, *, link: bool, source: str = "") -> None:
        """Keep the checkpoint, as hard links or as a copy. `source`: another folder that has its files.

        Raises:
            OSError: no place can take it, or it changed meanwhile.
        """
        if not save.files or self.find(save):
            return
        error = OSError(f"no writable directory on the file system of {save.folder}")
        usable, (own, _, inside) = list(self._usable(save.folder)), self._stores(save.folder)
        if save.training == PATTERN:  # an unknown program may list its folder
            usable = [store for store in dict.fromkeys([*usable, own]) if store != inside]
        for store in usable:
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

    def check_room(self, save: LedgerEntry) -> None:
        """Before `keep`. A link costs room once the program deletes the original, and then there is no time to react.

        Raises:
            OSError: the next save might not fit beside another kept checkpoint, even in place of the present ones.
        """
        self._needed = max(self._needed, size_of(save))
        wanted = size_of(save) + self._needed
        if self._needed < SMALL or (free := free_space(save.folder)) >= wanted:
            return
        if free + sum(_held(place, shared=False) for place in self._kept_at(save.folder)) < wanted:
            raise OSError(f"{free} bytes are free, too few for a copy of {save.path} and another save")

    def give_way(self, save: LedgerEntry, but: Collection[str] = ()) -> None:
        """Release kept checkpoints, the newest first, until a save like this fits even if their originals are deleted."""
        self._last, self._needed = save, (needed := max(self._needed, size_of(save)))
        if needed < SMALL or not os.path.isdir(save.folder):
            return
        if (free := free_space(save.folder)) >= (1 + _ROTATED) * needed:
            return
        places = [at for at in self._kept_at(save.folder) if f"/{UNFINISHED}" not in at and at != save.folder]
        shared = {place: _held(place, shared=True) for place in places}
        for place in places:
            if free < needed + sum(shared.values()) and os.path.basename(place) not in but:
                free += _held(place, shared=False)
                del shared[place]
                store, _, training, name = place.rsplit("/", 3)
                remove_copies(store, training, name.__eq__)

    def detach(self, path: str) -> None:
        """Before a save to `path`: give it room, and keep it from writing through the kept links.

        What the save should replace is unlinked. Other files, and those with a link of the user's, are copied.
        """
        if self._last is not None:
            self.give_way(self._last)
        linked = {os.stat(file).st_ino: file for file in files_under(path) if os.lstat(file).st_nlink > 1}
        ours: dict[str, list[str]] = {}
        self._unlinked.clear()
        for place in self._kept_at(os.path.dirname(path)) if linked else ():
            for link in files_under(place):
                if file := linked.get(os.stat(link).st_ino):
                    ours.setdefault(file, []).append(link)
        for file, links in ours.items():
            if _REWRITTEN.fullmatch(os.path.relpath(file, path)) and os.stat(file).st_nlink == len(links) + 1:
                os.unlink(file)
                self._unlinked |= {file: links[0]} if file != path else {}
                continue
            for link in links:
                with contextlib.suppress(OSError):  # `restore` notices a link that was written through
                    _duplicate(link, link, link=False, reserve=self._needed)

    def reattach(self) -> None:
        """After that save: put back what it has not written after all."""
        for file, link in self._unlinked.items():
            with contextlib.suppress(OSError):  # as expected, it exists
                os.link(link, file)

    def keep_earlier(self, save: LedgerEntry) -> None:
        """Link the checkpoints beside it to its kept instance, for a script that may clear its folder."""
        if not (place := self.find(save)):
            return
        folder, name = os.path.split(path := main_path(save))
        form = "*" + os.path.splitext(name)[1] if os.path.isfile(path) else re.sub(r"^ciuic-|\d+", "*", name)
        paths = glob.glob(os.path.join(glob.escape(folder), form))
        with contextlib.suppress(OSError):  # the copy may be on another file system
            for file in stamps(save.folder, paths).keys() - stamps(place, [place]).keys():
                _duplicate(os.path.join(save.folder, file), os.path.join(place, file), link=True)

    def _kept_at(self, folder: str) -> list[str]:
        """The kept checkpoints of all trainings on its file system, the newest first."""
        found = (at for store in self._usable(folder) for at in glob.glob(f"{glob.escape(store)}/kept/*/a*"))
        return sorted(found, key=os.path.basename, reverse=True)

    def separate(self, save: LedgerEntry) -> None:
        """Replace the kept hard links by copies, which survive overwriting in place."""
        place = self.find(save)
        for name in save.files if place else ():
            path = os.path.join(place, name)
            if os.stat(path).st_nlink > 1:
                _duplicate(path, path, link=False, reserve=size_of(save))

    def restore(self, save: LedgerEntry, *, link: bool, set_aside: bool = True) -> bool:
        """Put back what is damaged; whether the checkpoint is whole now. Replaced files are set aside."""
        names = damaged(save)
        place = self.intact(save) if names else ""
        if not place:
            return not names
        if not os.path.lexists(main_path(save)):  # the earlier ones may have gone with it
            earlier = stamps(place, [place]).keys() - save.files.keys()
            names += [name for name in earlier if not os.path.lexists(os.path.join(save.folder, name))]
        for name in names:
            target = os.path.join(save.folder, name)
            if set_aside and os.path.lexists(target):
                self.set_aside(target, size_of(save))
            make_folders(os.path.dirname(target), save.access)
            _duplicate(os.path.join(place, name), target, link=link, private=is_exposed(target, save.access))
        return True

    def set_aside(self, path: str, needed: int = 0) -> str:
        """Move it out of the program's sight, and return where to. It leaves a disk that lacks the `needed` bytes."""
        folder, size = os.path.dirname(path), sum(size for size, _ in stamps(path, [path]).values())
        usable, error = list(self._usable(folder)), OSError(f"no writable directory for {path}")
        needed = max(needed, size)
        if free_space(folder) < needed and os.path.isdir(self._run) and free_space(self._run) > 2 * size:
            usable.insert(0, self._stores(folder)[0])
        for store in usable:
            place = os.path.join(store, MOVED, "a{:04d}-g{:04d}".format(*self.at), str(time.time_ns()))
            try:
                make_private(store)
                make_private(place)  # another process may have removed the empty store meanwhile
                with contextlib.suppress(OSError), open(place + ORIGIN, "w", encoding="utf-8") as file:
                    json.dump([path, last_change(path)], file)
                move = shutil.move if os.stat(place).st_dev != os.stat(folder).st_dev else os.rename
                move(path, os.path.join(place, os.path.basename(path)))
            except OSError as found:
                error = found
            else:
                return place
        raise error

    def release(
        self, training: str, folders: Iterable[str], but: Collection[str] = (), *, until: str = ""
    ) -> None:
        """Remove the kept checkpoints of a training that wrote to `folders`, except those named or after `until`."""
        for store in self._all_stores(folders):
            for part in () if but else (RECORDS, ENTRIES):
                remove_copies(store, training, lambda name: not until or name < until, part)
            remove_copies(store, training, lambda name: name not in but and (not until or name < until))

    def release_all(self, trainings: Collection[str], folders: Iterable[str], but: Collection[str]) -> None:
        """As `release` for each training, with one listing of each place."""
        for store in self._all_stores(folders):
            for training in names_in(os.path.join(store, RECORDS)):
                remove_copies(store, training, bool, RECORDS)
            for training in names_in(os.path.join(store, "kept")):
                if training in trainings:
                    remove_copies(store, training, lambda name: name not in but)

    def tighten(self, folders: Iterable[str]) -> None:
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
    def _keep_in(parent: str, save: LedgerEntry, *, link: bool) -> None:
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


def is_stand_in(save: LedgerEntry) -> bool:
    """Whether ciuic has written it for a pause or a restart, under a name that the program does not rotate."""
    name = os.path.basename(save.path)
    return name.startswith("ciuic-step=" if save.reason != "flushed" else "ciuic-")


def remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
    shutil.rmtree(path, ignore_errors=True)


def main_path(save: LedgerEntry) -> str:
    """The file or folder with its largest file. DeepSpeed's `path` is the folder above."""
    return os.path.join(save.folder, max(save.files, key=save.files.__getitem__).partition("/")[0])


def size_of(save: LedgerEntry) -> int:
    """Also what the program's next save needs."""
    return sum(size for size, _ in save.files.values())


def _held(place: str, *, shared: bool) -> int:
    """The bytes of a kept checkpoint that have another link, or that have none."""
    with contextlib.suppress(FileNotFoundError):  # another process releases it
        return sum(it.st_size for it in map(os.stat, files_under(place)) if (it.st_nlink > 1) == shared)
    return 0


def names_in(directory: str) -> list[str]:
    try:
        return os.listdir(directory) if os.path.isdir(directory) else []
    except FileNotFoundError:  # another process releases it too
        return []


def remove_copies(store: str, training: str, unwanted: Callable[[str], bool], part: str = "kept") -> None:
    parent = os.path.join(store, part, training)
    for name in filter(unwanted, names_in(parent)):
        remove(os.path.join(parent, name))
    _remove_if_empty(store, training, part)


def _remove_if_empty(store: str, training: str, part: str = "kept") -> None:
    for directory in (os.path.join(store, part, training), os.path.join(store, part), store):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
