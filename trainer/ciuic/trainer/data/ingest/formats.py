"""The format of a file, from its first bytes and its name."""

import re
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.charsets import encoding_of
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.layouts import has_layout
from ciuic.trainer.data.ingest.records import Reader
from ciuic.trainer.data.ingest.streams import Format, SourceFile, open_stream

TEXT_SUFFIXES = frozenset(
    {".py", ".txt", ".md", ".rst", ".toml", ".json", ".c", ".h", ".cpp", ".js", ".html", ".tex"}
)
RECORD_SUFFIXES = {
    **dict.fromkeys((".json", ".jsonl", ".ndjson", ".jsonlines"), Format.JSON),
    **dict.fromkeys((".csv", ".tsv"), Format.CSV),
    **dict.fromkeys((".parquet", ".pq"), Format.PARQUET),
    **dict.fromkeys((".arrow", ".arrows", ".feather", ".ipc"), Format.ARROW),
}
_UNSUPPORTED = re.compile(
    rb"PK\x03\x04|7z\xbc\xaf|Rar!\x1a|%PDF-|\xd0\xcf\x11\xe0|.{257}ustar[\0 ]", re.DOTALL
)
_JSON_START = re.compile(rb'[\xef\xbb\xbf\xff\xfe\s\0\[]*\{[\s\0]*"')
_COMMA_HEADER = re.compile(r"\w*(,\w+)+")
_HEAD_BYTES = 1 << 14


def detect_format(file: SourceFile, reader: Reader) -> Format:
    """`Format.UNKNOWN` for archives and office documents."""
    if file.path.suffix == ".bin" and file.path.with_suffix(".idx").is_file():
        return Format.MEGATRON
    with open_stream(file) as stream:
        head = stream.content.read(_HEAD_BYTES)
    if head.startswith(b"version https://git-lfs"):
        raise PrepareError(Message("prepare.lfs_pointer", file=file))
    if head.startswith((b"PAR1\x15", b"ARROW1\0", b"\xff\xff\xff\xff")):
        return Format.PARQUET if head.startswith(b"PAR1") else Format.ARROW
    if file.suffix == ".bin" or _UNSUPPORTED.match(head):
        return Format.UNKNOWN
    if file.suffix in RECORD_SUFFIXES:
        return RECORD_SUFFIXES[file.suffix]
    return Format.TEXT if file.suffix in TEXT_SUFFIXES - {".txt"} else _by_content(file, head, reader)


def _by_content(file: SourceFile, head: bytes, reader: Reader) -> Format:
    if _has_table_header(head, reader):
        return Format.CSV
    may_be_json = _JSON_START.match(head)
    is_json = may_be_json and (b'\n{"' in head or json_values(file, reader, 1))  # line 1 may be damaged
    return Format.JSON if is_json else Format.TEXT


def _has_table_header(head: bytes, reader: Reader) -> bool:
    """Excel saves tables as .txt."""
    line = head[:512].decode(encoding_of(head, reader.encoding), "replace").partition("\n")[0].strip()
    cells = line.split("," if _COMMA_HEADER.fullmatch(line) else "\t")
    return len(cells) > 1 and (
        reader.column in cells if reader.column else has_layout(dict.fromkeys(cells, ""))
    )


def json_values(file: SourceFile, reader: Reader, limit: int) -> list[Any]:
    """The JSON records that the file starts with, up to `limit`; none if they are not valid JSON."""
    try:
        with closing(reader.values(replace(file, format=Format.JSON))) as values:
            return [value for _, value in islice(values, limit)]
    except PrepareError:
        return []
