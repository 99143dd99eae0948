"""JSON Lines, JSON arrays and concatenated JSON values, read one record at a time.

pyarrow's JSON reader cannot stream arrays, forces one schema on all records and reports no line numbers.
"""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.layouts import CHAT_KEYS, has_layout
from ciuic.trainer.data.ingest.messages import is_message

_SPACE = re.compile(r"[ \t\r\n\ufeff]*")  # concatenated files have a byte order mark in the middle
_STRING = re.compile(r'"(?>[^"\\]++|\\.)*+"')
_WRAPPER_KEYS = ("data", "instances", "records", "examples", "items", "rows")
_LONGEST_LITERAL = 16
_MOST_TURNS = 150


class JsonRecords:
    """Parses blocks of JSON text incrementally into (line, record). It can be iterated only once."""

    def __init__(self, blocks: Iterable[str], name: str) -> None:
        self._blocks, self._name = iter(blocks), name
        self._decoder = json.JSONDecoder()
        self._text, self._position, self._line = "", 0, 1

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        is_first = True
        while character := self._peek():
            if character == "[":
                yield from self._array(is_first=is_first)
            else:
                line, value = self._value()
                is_table = is_first and isinstance(value, dict) and not self._peek()
                for record in (is_table and _table_rows(value)) or _unwrap(value):
                    yield line, record
            is_first = False

    def _array(self, *, is_first: bool) -> Iterator[tuple[int, Any]]:
        line, elements = self._line, self._elements()
        head = list(islice(elements, 1))
        if head and is_message(head[0][1]):
            yield head[0][0], [message for _, message in chain(head, elements)]
            return
        if head and _is_turn(
            head[0][1]
        ):  # Baidu Qianfan's JSONL: each line lists the turns of one conversation
            head += islice(elements, _MOST_TURNS)
            is_one_line = len(head) <= _MOST_TURNS and self._line == line
            if is_one_line and all(_is_turn(turn) for _, turn in head) and (not is_first or self._peek()):
                yield line, {"messages": [turn for _, turn in head], "system": head[0][1].get("system")}
                return
        yield from chain(head, elements)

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


def _is_turn(value: Any) -> bool:
    return isinstance(value, dict) and value.keys() - {"system", "weight"} == {"prompt", "response"}


def _unwrap(value: Any) -> list[Any]:
    """The records of `{"data": [...]}`; any other value is one record."""
    if isinstance(value, dict):
        for key in _WRAPPER_KEYS:
            inner = value.get(key)
            if isinstance(inner, list) and inner and isinstance(inner[0], dict) and not has_layout(value):
                return [inner] if is_message(inner[0]) else inner
    return [value]


def _table_rows(table: dict[str, Any]) -> list[Any]:
    """The rows of a file that is one object, as pandas' `to_json` and `Dataset.to_dict` write it; else none."""
    columns = list(table.values())
    if table.keys() - {"index"} == {"columns", "data"} and all(isinstance(each, list) for each in columns):
        names = list(map(str, table["columns"]))
        if all(isinstance(row, list) and len(row) == len(names) for row in table["data"]):
            return [dict(zip(names, row, strict=True)) for row in table["data"]]
    if columns and all(isinstance(each, dict) for each in columns):
        if all(each.keys() == columns[0].keys() for each in columns) and all(map(str.isdecimal, columns[0])):
            return [{name: cells[row] for name, cells in table.items()} for row in columns[0]]
        if all(map(str.isdecimal, table)) or (not has_layout(table) and all(map(has_layout, columns))):
            return columns  # records by their id
    if has_layout(table) and all(isinstance(each, list) and len(each) == len(columns[0]) for each in columns):
        cells = [cell for each in columns for cell in each[:1]]
        turns = [cell for key in CHAT_KEYS for cell in table.get(key, ())[:1]]
        if not any(map(is_message, cells)) and all(isinstance(cell, list) for cell in turns):
            return [dict(zip(table, row, strict=True)) for row in zip(*columns, strict=True)]
    return []
