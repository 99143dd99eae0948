"""Content hashes of files, within a budget of files, bytes and time."""

import hashlib
import os
import stat
import time
from pathlib import Path

MAX_FILES = 3000
_MAX_BYTES = 256 << 20
_MAX_SECONDS = 20.0
_WHOLE_BYTES = 16 << 20  # a larger file, such as a container image, is sampled
_SAMPLES, _SAMPLE_BYTES = 64, 64 << 10


class Fingerprints:
    """Hashes files into `files` (path → hash), each once, until the budget of files, bytes or time is spent."""

    def __init__(self) -> None:
        self.files: dict[Path, str] = {}
        self._bytes = 0
        self._deadline = time.monotonic() + _MAX_SECONDS

    @property
    def exhausted(self) -> bool:
        return len(self.files) >= MAX_FILES or self._bytes > _MAX_BYTES or time.monotonic() > self._deadline

    def add(self, path: Path) -> bytes | None:
        """Hash a regular file that is not known yet, and return what was read."""
        if path in self.files or self.exhausted or (data := read_sampled(path)) is None:
            return None
        self._bytes += len(data)
        self.files[path] = digest(data)
        return data


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def hash_of(path: str) -> str:
    """Empty unless it is a regular file that can be read."""
    return "" if (data := read_sampled(Path(path))) is None else digest(data)


def read_sampled(path: Path) -> bytes | None:
    """A regular file's content, or its size and evenly spaced blocks. None for anything else: a pipe would block."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            return None
        with path.open("rb") as file:
            if status.st_size <= _WHOLE_BYTES:
                return file.read(_WHOLE_BYTES)
            span = status.st_size - _SAMPLE_BYTES
            offsets = (span * index // (_SAMPLES - 1) for index in range(_SAMPLES))
            blocks = (os.pread(file.fileno(), _SAMPLE_BYTES, offset) for offset in offsets)
            return b"\0%d\0%s" % (status.st_size, b"".join(blocks))
    except (OSError, ValueError):
        return None
