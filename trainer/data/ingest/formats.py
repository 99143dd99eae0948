"""The format of a file, from its first bytes and its name."""

import codecs
import re
from contextlib import closing
from dataclasses import replace
from itertools import islice

from contract.messages import Message
from trainer.data.ingest.errors import PrepareError
from trainer.data.ingest.layouts import has_layout
from trainer.data.ingest.records import Reader
from trainer.data.ingest.streams import Format, SourceFile, open_stream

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


def detect_format(file: SourceFile, reader: Reader) -> Format:
    """`Format.UNKNOWN` for archives and office documents."""
    if file.path.suffix == ".bin" and file.path.with_suffix(".idx").is_file():
        return Format.MEGATRON
    with open_stream(file) as stream:
        head = stream.content.read(512)
    if head.startswith(b"version https://git-lfs"):
        raise PrepareError(Message("prepare.lfs_pointer", file=file))
    if head.startswith((b"PAR1\x15", b"ARROW1\0", b"\xff\xff\xff\xff")):
        return Format.PARQUET if head.startswith(b"PAR1") else Format.ARROW
    if file.suffix == ".bin" or _UNSUPPORTED.match(head):
        return Format.UNKNOWN
    if file.suffix in RECORD_SUFFIXES:
        return RECORD_SUFFIXES[file.suffix]
    if file.suffix == ".txt" and _has_table_header(head, reader.text_field):
        return Format.CSV
    may_be_json = file.suffix not in TEXT_SUFFIXES - {".txt"} and _JSON_START.match(head)
    return Format.JSON if may_be_json and count_json_values(file, reader, 1) else Format.TEXT


def _has_table_header(head: bytes, text_field: str) -> bool:
    """Excel saves tab-separated tables as .txt: in UTF-16, UTF-8 or the system's code page."""
    for encoding in ("utf-16",) if head.startswith(codecs.BOM_UTF16_LE) else ("utf-8-sig", "gbk"):
        cells = head.decode(encoding, "replace").partition("\n")[0].strip().split("\t")
        if len(cells) > 1 and (text_field in cells if text_field else has_layout(dict.fromkeys(cells, ""))):
            return True
    return False


def count_json_values(file: SourceFile, reader: Reader, limit: int) -> int:
    """How many JSON records the file starts with, up to `limit`; 0 if they are not valid JSON."""
    try:
        with closing(reader.values(replace(file, format=Format.JSON))) as values:
            return len(list(islice(values, limit)))
    except PrepareError:
        return 0
