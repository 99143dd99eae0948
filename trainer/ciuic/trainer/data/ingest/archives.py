"""Random access to the members of zip and tar archives. Recent archives stay open: each has to be indexed first."""

import os
import re
import shutil
import tarfile
import tempfile
import weakref
import zipfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, cast

Decompress = Callable[[IO[bytes]], Any]
_NAME = re.compile(r"\.(zip|tgz|tbz2?|txz|tar(\.(gz|bz2|xz|zst|lz4))?)\Z", re.IGNORECASE)


def is_archive(path: Path) -> bool:
    return bool(_NAME.search(path.name))


class Archive:
    """`sizes` has the files by name; a link counts as empty. A compressed tar is unpacked into one temporary file."""

    def __init__(self, path: Path, decompress: Decompress) -> None:
        stack = ExitStack()
        weakref.finalize(self, stack.close)
        raw: IO[bytes] = stack.enter_context(path.open("rb"))
        self.open: Callable[[str], IO[bytes]]
        if path.suffix.lower() == ".zip":
            packed = stack.enter_context(zipfile.ZipFile(raw))
            entries = [entry for entry in packed.infolist() if not entry.is_dir()]
            self.is_encrypted = any(entry.flag_bits & 1 for entry in entries)
            self.sizes = {entry.filename: entry.file_size for entry in entries}
            self.open = packed.open
            return
        if (content := stack.enter_context(decompress(raw))) is not raw:
            raw = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            shutil.copyfileobj(content, raw)
            raw.seek(0)
        tar = stack.enter_context(tarfile.TarFile(fileobj=raw))
        found = {entry.name.removeprefix("./"): entry for entry in tar if not entry.isdir()}
        raw.seek(tar.offset)
        if raw.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):  # tarfile stops quietly at a bad header
            raise tarfile.ReadError("no end-of-archive marker")
        self.is_encrypted = False
        self.sizes = {name: entry.size if entry.isfile() else 0 for name, entry in found.items()}
        self.open = lambda name: cast("IO[bytes]", tar.extractfile(found[name]))


def open_archive(path: Path, decompress: Decompress) -> Archive:
    status = path.stat()
    return _open(path, decompress, (os.getpid(), status.st_ino, status.st_size, status.st_ctime_ns))


@lru_cache(maxsize=4)
def _open(path: Path, decompress: Decompress, _version: tuple[int, ...]) -> Archive:
    return Archive(path, decompress)
