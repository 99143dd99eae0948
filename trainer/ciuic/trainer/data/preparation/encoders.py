"""Turns batches of records into token arrays. Runs in the worker processes."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

import numpy as np

from ciuic.config.sections.data import SUPERVISED_BIT
from ciuic.messages import Message
from ciuic.system.errors import located
from ciuic.trainer.data.ingest.errors import PrepareError, RecordError
from ciuic.trainer.data.ingest.messages import Conversation
from ciuic.trainer.data.ingest.records import Record
from ciuic.trainer.data.ingest.text import DOCUMENT_CHARACTERS, word_boundary
from ciuic.trainer.data.preparation.masks import render_with_spans
from ciuic.trainer.data.preparation.output import TokenizerEntry
from ciuic.trainer.data.preparation.plan import Batch, Position
from ciuic.trainer.data.preparation.published import TEMPLATE, TOOL_TEMPLATE, PublishedTokenizer
from ciuic.trainer.data.preparation.template import ChatTemplate
from ciuic.trainer.data.tokenizer import ByteTokenizer, LibraryTokenizer

AnyTokenizer = ByteTokenizer | LibraryTokenizer
_PIECE_CHARACTERS = 4 * DOCUMENT_CHARACTERS  # tokenizing takes about 170 bytes of memory per character


class Note(StrEnum):
    EMPTY = "empty"
    NO_ANSWER = "no_answer"
    ANSWER_CUT_OFF = "answer_cut_off"
    TRUNCATED = "truncated"
    EMPTY_MESSAGE = "empty_message"
    UNCLOSED_TURN = "unclosed_turn"
    UNKNOWN_TOKENS = "unknown_tokens"
    NO_END_TOKEN = "no_end_token"  # noqa: S105


@dataclass(kw_only=True)
class Encoded:
    """The kept records of a batch back to back, and (note, location) for the remarkable ones."""

    end: Position
    tokens: Any = None
    lengths: list[int] = field(default_factory=list)
    layouts: dict[str, int] = field(default_factory=dict)
    notes: list[tuple[Note, str]] = field(default_factory=list)


class Encoder:
    def __init__(self, tokenizer: AnyTokenizer, max_length: int) -> None:
        self.tokenizer, self._max_length = tokenizer, max_length
        self.dtype = "uint16" if tokenizer.vocab_size <= 1 << 16 else "uint32"
        self.description: TokenizerEntry = {
            "kind": tokenizer.kind,
            "vocab_size": tokenizer.vocab_size,
            "end": tokenizer.end,
        }
        self._unknown = tokenizer.unknown if isinstance(tokenizer, PublishedTokenizer) else None

    def __call__(self, batch: Batch) -> Encoded:
        result = Encoded(end=batch.end)
        arrays: list[Any] = [np.empty(0, self.dtype)]
        for record in batch.records:
            notes: list[Note] = []
            tokens = self._located(record, notes)
            if 0 < self._max_length < len(tokens):
                tokens = self._truncate(tokens, notes)
            if len(tokens):
                if self._unknown is not None and self._unknown in tokens & np.uint32(SUPERVISED_BIT - 1):
                    notes.append(Note.UNKNOWN_TOKENS)
                arrays.append(tokens)
                result.lengths.append(len(tokens))
            if record.layout:
                result.layouts[record.layout] = result.layouts.get(record.layout, 0) + 1
            result.notes += [(note, record.where) for note in notes]
        result.tokens = np.concatenate(arrays)
        return result

    def _located(self, record: Record, notes: list[Note]) -> Any:
        try:
            if isinstance(record.value, Conversation) != isinstance(self, ConversationEncoder):
                raise RecordError(Message("prepare.mixed"))
            return self._encode(record.value, notes)
        except RecordError as error:
            raise PrepareError(located(record.where, error)) from None
        except UnicodeEncodeError:
            raise PrepareError(Message("prepare.surrogate", where=record.where)) from None

    def _truncate(self, tokens: Any, notes: list[Note]) -> Any:
        notes.append(Note.TRUNCATED)
        return tokens[: self._max_length]

    def _encode(self, value: Any, notes: list[Note]) -> Any:
        if not len(value):
            notes.append(Note.EMPTY)
            return ()
        return self._text(value) if isinstance(value, str) else self._token_ids(value, notes)

    def _text(self, text: str) -> Any:
        tokenizer, data = self.tokenizer, text.encode()
        if isinstance(tokenizer, ByteTokenizer):
            return np.append(np.frombuffer(data, np.uint8), np.uint16(tokenizer.end))
        ids: list[int] = []
        for piece in _pieces(text):
            ids += tokenizer.library.encode_batch_fast([piece])[0].ids
        if isinstance(tokenizer, PublishedTokenizer):  # pre-rendered text may have BOS and EOS already
            if ids[: len(tokenizer.prefix)] != tokenizer.prefix:
                ids[:0] = tokenizer.prefix
            if ids[-1:] == [tokenizer.end]:
                ids.pop()
        ids.append(tokenizer.end)
        return np.fromiter(ids, self.dtype, len(ids))

    def _token_ids(self, ids: Any, notes: list[Note]) -> Any:
        for extreme in (int(ids.min()), int(ids.max())):
            if not 0 <= extreme < self.tokenizer.vocab_size:
                raise RecordError(Message("prepare.token_id", id=extreme))
        if int(ids[-1]) != self.tokenizer.end:
            notes.append(Note.NO_END_TOKEN)
        return ids.astype(self.dtype)


def _pieces(text: str) -> Iterator[str]:
    start = 0
    while start < len(text):
        end = word_boundary(text, start + _PIECE_CHARACTERS)
        yield text[start:end]
        start = end


class ConversationEncoder(Encoder):
    """The template alone places special tokens, so BOS is never doubled."""

    def __init__(self, tokenizer: PublishedTokenizer, max_length: int) -> None:
        super().__init__(tokenizer, max_length)
        self.dtype, self._library = "uint32", tokenizer.library
        added = {number: token.content for number, token in self._library.get_added_tokens_decoder().items()}
        self._template, self._tool_template = (
            ChatTemplate(source.decode(), tokenizer.special_tokens, list(added.values()))
            for source in (
                tokenizer.files[TEMPLATE],
                tokenizer.files.get(TOOL_TEMPLATE, tokenizer.files[TEMPLATE]),
            )
        )
        for token in tokenizer.encode("".join(self._template.endings[:1]))[-1:]:
            if token in added and token != tokenizer.end:
                self.description["end_of_turn"] = token

    def _encode(self, value: Conversation, notes: list[Note]) -> Any:
        template = self._tool_template if value.tools else self._template
        if value.tools and not template.reads_tools:
            raise RecordError(Message("prepare.template_drops_tools"))
        text, spans = render_with_spans(template, value) if value.has_answer else ("", [])
        text.encode()  # the library reports a surrogate as a type error
        encoding: Any = self._library.encode(text, add_special_tokens=False)
        positions, supervised = range(len(encoding)), False
        tokens = np.fromiter(encoding.ids, np.uint32, len(positions))
        for start, end in spans:  # a token that overlaps a span is a label; the first token cannot be one
            first = bisect_right(positions, start, lo=1, key=lambda token: encoding.token_to_chars(token)[1])
            stop = bisect_left(positions, end, lo=first, key=lambda token: encoding.token_to_chars(token)[0])
            tokens[first:stop] |= SUPERVISED_BIT
            supervised |= first < stop
        if not supervised:
            notes.append(Note.NO_ANSWER)
            return ()
        if not all(text[start:end].rstrip().endswith(template.stops) for start, end in spans):
            notes.append(Note.UNCLOSED_TURN)
        if value.has_empty_message:
            notes.append(Note.EMPTY_MESSAGE)
        return tokens

    def _truncate(self, tokens: Any, notes: list[Note]) -> Any:
        if tokens[: self._max_length].max() >= SUPERVISED_BIT:
            return super()._truncate(tokens, notes)
        notes.append(Note.ANSWER_CUT_OFF)
        return ()
