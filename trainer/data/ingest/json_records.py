"""JSON Lines, JSON arrays and concatenated JSON values, read one record at a time.

pyarrow's JSON reader cannot stream arrays, forces one schema on all records and reports no line numbers.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from contract.messages import Message
from trainer.data.ingest.errors import PrepareError
from trainer.data.ingest.layouts import has_layout, is_message

_SPACE = re.compile(r"[ \t\r\n\ufeff]*")  # concatenated files have a byte order mark in the middle
_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_WRAPPER_KEYS = ("data", "instances", "records", "examples", "items", "rows")
_LONGEST_LITERAL = 16


class JsonRecords:
    """Iterates over (line, record)."""

    def __init__(self, blocks: Iterable[str], name: str) -> None:
        self._blocks, self._name = iter(blocks), name
        self._decoder = json.JSONDecoder()
        self._text, self._position, self._line = "", 0, 1

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        while character := self._peek():
            if character == "[":
                yield from self._array()
                continue
            line, value = self._value()
            for record in _unwrap(value):
                yield line, record

    def _array(self) -> Iterator[tuple[int, Any]]:
        elements = self._elements()
        first = next(elements, None)
        if first and is_message(first[1]):
            yield first[0], [first[1], *(message for _, message in elements)]
        elif first:
            yield first
            yield from elements

    def _elements(self) -> Iterator[tuple[int, Any]]:
        self._position += 1
        while self._peek() != "]":
            yield self._value()
            if self._peek() == ",":
                self._position += 1
            elif self._peek() != "]":
                raise self._invalid("Expecting ',' or ']'")
        self._position += 1

    def _value(self) -> tuple[int, Any]:
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                line = self._line + self._text.count("\n", self._position, error.pos)
                if not (self._is_cut_off(error.pos) and self._read_more()):
                    raise self._invalid(f"{error.msg.removesuffix(' at')} (line {line})") from error
            except (RecursionError, ValueError) as error:
                raise self._invalid(str(error)) from error
            else:
                line = self._line
                self._advance(end)
                return line, value

    def _is_cut_off(self, position: int) -> bool:
        """Whether a syntax error here may only mean that the buffer ends inside the record."""
        if position >= len(self._text) - _LONGEST_LITERAL:
            return True
        return self._text[position] == '"' and not _STRING.match(self._text, position)

    def _peek(self) -> str:
        """The next character after white space; "" at the end of the file."""
        while True:
            if space := _SPACE.match(self._text, self._position):
                self._advance(space.end())
            if self._position < len(self._text) or not self._read_more():
                return self._text[self._position : self._position + 1]

    def _advance(self, position: int) -> None:
        self._line += self._text.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Double the unread text, which keeps parsing a large record linear."""
        parts, added = [self._text[self._position :]], 0
        for block in self._blocks:
            parts.append(block)
            added += len(block)
            if added > len(parts[0]):
                break
        self._text, self._position = "".join(parts), 0
        return added > 0

    def _invalid(self, reason: str) -> PrepareError:
        return PrepareError(Message("prepare.invalid_json", name=self._name, line=self._line, reason=reason))


def _unwrap(value: Any) -> list[Any]:
    """The records of `{"data": [...]}`; any other value is one record."""
    if isinstance(value, dict):
        for key in _WRAPPER_KEYS:
            inner = value.get(key)
            if isinstance(inner, list) and inner and isinstance(inner[0], dict) and not has_layout(value):
                return [inner] if is_message(inner[0]) else inner
    return [value]
