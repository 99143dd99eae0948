"""CSV, Parquet and Arrow files as (line or row number, record)."""

import csv
import io
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain, islice
from typing import IO, Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.layouts import has_layout
from ciuic.trainer.data.ingest.literals import from_json
from ciuic.trainer.data.ingest.streams import Format, SourceFile, Stream, unreadable

_BATCH_ROWS = 256
_BLANK = " \t\r\n\xa0\u3000\ufeff\x1a"  # Windows' `copy` ends joined files with Ctrl-Z
_HEADER_SEARCH_LINES = 10


def csv_records(blocks: Iterable[str], file: SourceFile, text_field: str) -> Iterator[tuple[int, Any]]:
    """Rows by column name. All cells stay text."""
    csv.field_size_limit(1 << 30)
    lines = _lines(blocks)
    head = list(islice(lines, _HEADER_SEARCH_LINES))
    start, delimiter = _find_header(head, "\t,;|" if file.suffix == ".tsv" else ",;\t|", text_field)
    spaced = f"{delimiter} " in "".join(head[start : start + 1])
    rows = csv.reader(chain(head[start:], lines), delimiter=delimiter, skipinitialspace=spaced, strict=True)
    header: list[str] = []
    line = start + 1
    try:
        for row in rows:
            if not header:
                header = _column_names(row, f"{file}:{line}")
            elif "".join(row).strip(_BLANK) and [row[0].lstrip("\ufeff"), *row[1:]] != header:
                if len(row) < len(header) or any(row[len(header) :]):
                    raise PrepareError(
                        Message(
                            "prepare.cell_count", file=file, line=line, cells=len(row), columns=len(header)
                        )
                    )
                if delimiter == "\t" and _joins_rows(row):
                    raise PrepareError(Message("prepare.joined_rows", file=file, line=line))
                yield line, dict(zip(header, row, strict=False))
            line = start + rows.line_num + 1
    except csv.Error as error:
        raise PrepareError(Message("prepare.invalid_csv", file=file, line=line, error=error)) from error


def _joins_rows(row: list[str]) -> bool:
    """Many TSV files use no quoting, so a text that starts with a quotation mark would swallow the next rows."""
    text = "\t".join(row)
    if (
        len(row) < 2 or "\n" not in text or '"' in text
    ):  # a mark that survived was escaped: the file does quote
        return False
    return all(line.count("\t") == len(row) - 1 for line in text.split("\n"))


def _column_names(row: list[str], where: str) -> list[str]:
    names = [name.strip() for name in row]
    if repeated := [name for name in names if name and names.count(name) > 1]:
        raise PrepareError(Message("prepare.duplicate_column", where=where, name=repr(repeated[0])))
    return names


def _lines(blocks: Iterable[str]) -> Iterator[str]:
    pending = ""
    for block in filter(None, blocks):
        *complete, pending = io.StringIO(pending + block, newline="")
        yield from complete
    if pending:
        yield pending


def _find_header(lines: list[str], delimiters: str, text_field: str) -> tuple[int, str]:
    """(line index, delimiter) of the header. Title lines above it must have fewer cells."""
    for delimiter in delimiters:
        widest = 0
        for number, line in enumerate(lines):
            cells = [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter)) if cell.strip()]
            known = text_field in cells if text_field else has_layout(dict.fromkeys(cells, ""))
            if known and len(cells) > widest:
                return number, delimiter
            widest = max(widest, len(cells))
    return 0, max(delimiters, key="".join(lines[:1]).count)


def arrow_records(stream: Stream, file: SourceFile) -> Iterator[tuple[int, Any]]:
    """Rows of a Parquet file, an Arrow file or an Arrow stream."""
    import pyarrow as pa

    with ExitStack() as stack:
        source = stream.content
        if source is not stream.raw or file.member:  # these formats need random access
            source = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(stream.content, source)
            source.seek(0)
        try:
            yield from enumerate(chain.from_iterable(map(_rows, _batches(source, file.format))), 1)
        except (pa.ArrowException, ValueError) as error:
            raise unreadable(file, error) from error


def _rows(batch: Any) -> Iterator[dict[str, Any]]:
    nested = {field.name: convert for field in batch.schema if (convert := _converter(field.type))}
    for start in range(0, batch.num_rows, _BATCH_ROWS):
        for row in batch.slice(start, _BATCH_ROWS).to_pylist():
            for name, convert in nested.items():
                if row[name] is not None:
                    row[name] = convert(row[name])
            yield row


def _converter(kind: Any) -> Callable[[Any], Any] | None:
    """What restores the JSON value from a value of this Arrow type; None if they are the same.

    Arrow pads each struct with the keys of all other rows, and those nulls must not appear in tool calls.
    """
    from pyarrow import types

    if getattr(kind, "extension_name", "") == "arrow.json":  # how `datasets` stores messages of mixed shape
        return from_json
    if types.is_struct(kind):
        fields = {field.name: _converter(field.type) or _same for field in kind}
        return lambda value: {key: fields[key](item) for key, item in value.items() if item is not None}
    if types.is_map(kind):
        of_value = _converter(kind.item_type) or _same
        return lambda pairs: {str(key): of_value(item) for key, item in pairs if item is not None}
    if hasattr(kind, "value_field") and (of_item := _converter(kind.value_type)):
        return lambda items: [item if item is None else of_item(item) for item in items]
    return None


def _same(value: Any) -> Any:
    return value


def _batches(source: IO[bytes], kind: Format) -> Iterator[Any]:
    from pyarrow import ipc, parquet

    is_arrow_file = source.read(6) == b"ARROW1"
    source.seek(0)
    if kind is Format.PARQUET:
        table = parquet.ParquetFile(source, buffer_size=1 << 20, pre_buffer=False)
        yield from table.iter_batches(_BATCH_ROWS, use_threads=False)
    elif is_arrow_file:
        reader = ipc.open_file(source)
        yield from map(reader.get_batch, range(reader.num_record_batches))
    else:
        yield from ipc.open_stream(source)
