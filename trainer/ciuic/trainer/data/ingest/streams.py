"""Source files as byte streams. Compression is detected from the content, not from the name."""

import bz2
import gzip
import lzma
import re
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path, PurePath
from typing import IO, Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.archives import Archive, open_archive
from ciuic.trainer.data.ingest.errors import PrepareError

COMPRESSION_SUFFIXES = frozenset({".gz", ".gzip", ".bz2", ".xz", ".lzma", ".zst", ".zstd", ".lz4"})
_DAMAGE = (
    OSError,
    EOFError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
    tarfile.TarError,
    NotImplementedError,
)
_MAGIC = re.compile(
    rb"(?P<gzip>\x1f\x8b)|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P))|(?P<xz>\xfd7zXZ\0|\]\0\0[^\0])"
    rb"|(?P<zstd>\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18)|(?P<lz4>\x04\x22\x4d\x18)"
)


class Format(StrEnum):
    TEXT = "text"
    STDLIB = "stdlib"  # text with deliberately invalid test files in it: undecodable bytes are replaced
    JSON = "json"
    CSV = "csv"
    PARQUET = "parquet"
    ARROW = "arrow"
    MEGATRON = "megatron"
    UNKNOWN = "unknown"


@dataclass(frozen=True, kw_only=True, slots=True)
class SourceFile:
    """A file, or a `member` of an archive. `name` is relative to its source and sets the reading order."""

    name: str
    path: Path
    size: int
    member: str = ""
    format: Format = Format.UNKNOWN

    def __str__(self) -> str:
        return str(self.path / self.member).encode(errors="backslashreplace").decode()

    @property
    def suffix(self) -> str:
        """The lower-case suffix under any compression suffix."""
        name = PurePath(self.name.lower())
        return name.with_suffix("").suffix if name.suffix in COMPRESSION_SUFFIXES else name.suffix

    @property
    def is_text(self) -> bool:
        return self.format in {Format.TEXT, Format.STDLIB}


@dataclass(frozen=True, kw_only=True)
class Stream:
    """`content` is decompressed; the position of `raw` measures progress."""

    content: IO[bytes]
    raw: IO[bytes]


@contextmanager
def open_stream(file: SourceFile) -> Iterator[Stream]:
    """Open a file. Decompression errors inside the block become a `PrepareError` that names it."""
    with _reported(file), ExitStack() as stack:
        raw = stack.enter_context(_archive(file).open(file.member) if file.member else file.path.open("rb"))
        yield Stream(content=stack.enter_context(_decompress(raw)), raw=raw)


def members(file: SourceFile) -> list[SourceFile]:
    """The files in a zip or tar archive."""
    with _reported(file):
        archive = _archive(file)
    if archive.is_encrypted:
        raise PrepareError(Message("prepare.encrypted", file=file))
    return [
        replace(file, name=f"{file.name}/{name}", member=name, size=size)
        for name, size in archive.sizes.items()
    ]


def _archive(file: SourceFile) -> Archive:
    return open_archive(file.path, _decompress)


@contextmanager
def _reported(file: SourceFile) -> Iterator[None]:
    try:
        yield
    except _DAMAGE as error:
        if getattr(error, "errno", None) is not None:
            raise
        raise unreadable(file, error) from error


def unreadable(file: SourceFile, error: Exception) -> PrepareError:
    return PrepareError(Message("prepare.damaged", file=file, why=error))


def _decompress(raw: IO[bytes]) -> Any:
    magic = _MAGIC.match(raw.read(16))
    raw.seek(0)
    match magic and magic.lastgroup:
        case None:
            return raw
        case "gzip":
            return gzip.open(raw)
        case "bz2":
            return bz2.open(raw)
        case "xz":
            return lzma.open(raw)
        case codec:
            import pyarrow as pa

            return pa.CompressedInputStream(pa.PythonFile(raw, mode="r"), codec)
