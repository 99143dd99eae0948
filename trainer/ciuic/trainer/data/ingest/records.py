"""One reader for every source format."""

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ciuic.messages import Message
from ciuic.system.errors import located
from ciuic.trainer.data.ingest.charsets import TextDecoder
from ciuic.trainer.data.ingest.errors import PrepareError, RecordError
from ciuic.trainer.data.ingest.json_records import JsonRecords
from ciuic.trainer.data.ingest.layouts import parse_record
from ciuic.trainer.data.ingest.megatron import token_documents
from ciuic.trainer.data.ingest.messages import Conversation
from ciuic.trainer.data.ingest.streams import Format, SourceFile, Stream, open_stream
from ciuic.trainer.data.ingest.tables import arrow_records, csv_records
from ciuic.trainer.data.ingest.text import documents
from ciuic.trainer.data.ingest.unused import refuse_context_in_turns, refuse_lost_context, unused_fields

_UNUSED_FIELDS = 100


class Record(NamedTuple):
    """`value` is a string, a `Conversation` or an array of token ids; `layout` names the keys it came from."""

    where: str
    layout: str
    value: Any


@dataclass(kw_only=True)
class Reader:
    """Reads files. Collects the `encodings` other than UTF-8, and the `unused` fields."""

    text_field: str = ""
    fields: tuple[tuple[str, str], ...] = ()  # (role, key)
    encoding: str = ""
    encodings: dict[str, str] = field(default_factory=dict)
    unused: set[str] = field(default_factory=set)
    _texts: dict[str, Any] = field(default_factory=dict)
    _stream: Stream | None = None

    @property
    def column(self) -> str:
        """A column that the user has named, by which the header of a table is found."""
        return self.text_field or next((key for _, key in self.fields), "")

    @property
    def position(self) -> int:
        """Bytes consumed of the file being read."""
        return 0 if self._stream is None or self._stream.raw.closed else self._stream.raw.tell()

    def records(self, file: SourceFile) -> Generator[Record, None, None]:
        """The file's records in order.

        Raises:
            PrepareError: something cannot be read; the message has the file and line.
        """
        name = str(file)
        structured = not file.is_text and file.format is not Format.MEGATRON
        complete = set()
        for line, raw in self.values(file):
            try:
                layout, value = self._parse(raw) if structured else ("", raw)
            except RecordError as error:
                raise PrepareError(located(f"{name}:{line}", error)) from error
            if isinstance(value, Conversation) and True not in complete:
                complete.add(value.has_answer and not value.has_empty_message)
            yield Record(f"{name}:{line}", layout, value)
        if complete == {False}:
            raise PrepareError(Message("prepare.all_empty", file=name))

    def _parse(self, raw: Any) -> tuple[str, str | Conversation]:
        layout, value = parse_record(raw, self.text_field, self.fields)
        if isinstance(raw, dict) and isinstance(value, Conversation) and not self.fields:
            refuse_context_in_turns(raw.get(layout), layout, value)
        if isinstance(raw, dict) and len(raw) > 1:
            unused = unused_fields(raw, layout, value, chosen=bool(self.fields))
            self.unused.update(unused[: _UNUSED_FIELDS - len(self.unused)])
            if unused and isinstance(value, Conversation) and not self.fields:
                refuse_lost_context(raw, unused, layout, value, self._texts)
        return layout, value

    def values(self, file: SourceFile) -> Generator[tuple[int, Any], None, None]:
        """(line, row or document number, uninterpreted value)."""
        if file.format is Format.MEGATRON:  # token ids can look like a compression header
            with file.path.open("rb") as raw:
                self._stream = Stream(content=raw, raw=raw)
                yield from token_documents(raw, file.path)
            return
        with open_stream(file) as stream:
            self._stream = stream
            match file.format:
                case Format.PARQUET | Format.ARROW:
                    yield from arrow_records(stream, file)
                case Format.JSON:
                    yield from JsonRecords(self._text(stream, file), str(file))
                case Format.CSV:
                    yield from csv_records(self._text(stream, file), file, self.column)
                case Format.STDLIB:
                    text = stream.content.read().decode(errors="replace")
                    yield from enumerate(documents([text], cut_lines=False), 1)
                case _:
                    yield from enumerate(documents(self._text(stream, file)), 1)

    def _text(self, stream: Stream, file: SourceFile) -> Iterator[str]:
        decoder = TextDecoder(stream.content, str(file), self.encoding)
        for block in decoder:
            if decoder.encoding not in {"utf-8", "utf-8-sig"}:
                self.encodings[str(file)] = decoder.encoding
            yield block
