"""The summary of a preparation, as JSON and as text. The sample is decoded from the shards as written."""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from contract.config.sections.data import SUPERVISED_BIT, TOKENIZER, holds_conversations
from trainer.data.ingest.errors import PrepareError
from trainer.data.preparation.encoders import Note
from trainer.data.tokenizer import BYTES_END, END_TOKEN, LibraryTokenizer

_NOTES = {
    Note.EMPTY: "empty records skipped",
    Note.NO_ANSWER: "conversations skipped because they have no assistant answer",
    Note.ANSWER_CUT_OFF: "conversations skipped because --max-length leaves no answer",
    Note.TRUNCATED: "records truncated to --max-length",
    Note.TOOLS_IGNORED: "conversations whose tool definitions the chat template does not use",
    Note.UNCLOSED_TURN: "conversations in which the chat template omits an end-of-turn token",
    Note.UNKNOWN_TOKENS: "records with characters that the tokenizer does not know",
    Note.NO_END_TOKEN: "Megatron documents that do not end with the end-of-text token",
}
_SKIPS = (Note.EMPTY, Note.NO_ANSWER, Note.ANSWER_CUT_OFF)
_TEXT_SAMPLE_TOKENS = 128
_LISTED = 10
_SEGMENT_CHARACTERS = 400
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`skipped` maps paths to reasons; `resumed_records` were already written by an interrupted run."""

    index: dict[str, Any]
    files: int
    skipped: Mapping[str, str]
    unused_fields: list[str]
    resumed_records: int = 0


def summarize(target: Path, outcome: Outcome) -> dict[str, Any]:
    index = outcome.index
    splits = index["splits"].values()
    notes = {name: note["count"] for name, note in index.get("notes", {}).items()}
    summary = {
        "files": outcome.files,
        "records": sum(index["documents"].values()),
        "tokens": sum(map(_tokens, splits)),
        "supervised_tokens": sum(split.get("supervised_tokens", _tokens(split)) for split in splits),
        "truncated": notes.get(Note.TRUNCATED, 0),
        "skipped_records": sum(notes.get(name, 0) for name in _SKIPS),
        "skipped_files": [{"path": path, "reason": str(reason)} for path, reason in outcome.skipped.items()],
        "unused_fields": outcome.unused_fields,
        "resumed_records": outcome.resumed_records,
        "sample": _sample(target, index),
    }
    if holds_conversations(index):
        lengths = (np.fromfile(target / split["lengths"]["file"], "<u4") for split in splits)
        summary["longest_record"] = max(int(each.max(initial=0)) for each in lengths)
    return summary


def _tokens(split: Mapping[str, Any]) -> int:
    return sum(shard["tokens"] for shard in split["shards"])


def _sample(target: Path, index: dict[str, Any]) -> list[dict[str, Any]]:
    """The first training record as runs of supervised and unsupervised text."""
    train, decode = index["splits"]["train"], _decoder(target)
    if not train["shards"]:
        raise PrepareError(f"{target} exists and holds other data; remove it or choose another directory")
    shard = target / train["shards"][0]["file"]
    if not holds_conversations(index):
        ids, end = np.fromfile(shard, index["dtype"], _TEXT_SAMPLE_TOKENS).tolist(), index["tokenizer"]["end"]
        text = decode(ids[: [*ids, end].index(end, 1) + 1])
        return [{"supervised": True, "text": text.rstrip("\ufffd")}]  # the cut can fall inside a character
    length = int(np.fromfile(target / train["lengths"]["file"], "<u4", 1)[0])
    runs = groupby(np.fromfile(shard, "<u4", length).tolist(), key=lambda token: token >= SUPERVISED_BIT)
    return [
        {"supervised": supervised, "text": decode([token & ~SUPERVISED_BIT for token in run])}
        for supervised, run in runs
    ]


def _decoder(target: Path) -> Callable[[list[int]], str]:
    if (target / TOKENIZER).is_file():
        library = LibraryTokenizer((target / TOKENIZER).read_bytes().decode()).library
        return lambda ids: library.decode(ids, skip_special_tokens=False)
    end = END_TOKEN.encode()
    return lambda ids: b"".join(end if id_ == BYTES_END else bytes([id_]) for id_ in ids).decode(
        errors="replace"
    )


def describe_note(name: str, note: Mapping[str, Any]) -> str:
    return f"{_NOTES[Note(name)]}: {note['count']:,}, the first at {note['first']}"


def report(
    target: Path, index: dict[str, Any], summary: dict[str, Any], translate: Callable[[str], str]
) -> str:
    lines = [translate(line) for line in (*_counts(target, index, summary), *_file_lists(index, summary))]
    lines.append(translate("First training sample (+ supervised, - not supervised):"))
    for segment in summary["sample"][:_LISTED]:
        text, half = segment["text"], _SEGMENT_CHARACTERS // 2
        text = text if len(text) <= _SEGMENT_CHARACTERS else f"{text[:half]} … {text[-half:]}"
        lines.append(f"  {'+' if segment['supervised'] else '-'} {text}")
    if len(summary["sample"]) > _LISTED:
        lines.append("  …")
    return "\n".join(map(printable, lines))


def printable(line: str) -> str:
    """Escape control characters, so that data cannot drive the terminal."""
    return _CONTROL.sub(lambda found: repr(found[0])[1:-1], line)


def _counts(target: Path, index: dict[str, Any], summary: dict[str, Any]) -> Iterator[str]:
    train, held = _tokens(index["splits"]["train"]), _tokens(index["splits"]["validation"])
    vocabulary = index["tokenizer"]["vocab_size"]
    yield f"{target}: {train:,} tokens to train on, {held:,} held out, vocabulary {vocabulary:,}"
    yield f"files: {summary['files']:,} read, {len(summary['skipped_files']):,} skipped"
    yield (
        f"records: {summary['records']:,} ({index['documents']['validation']:,} held out), "
        f"{summary['truncated']:,} truncated, {summary['skipped_records']:,} skipped"
    )
    yield f"tokens: {summary['tokens']:,}, of which {summary['supervised_tokens']:,} supervised"
    if "longest_record" in summary:
        yield f"longest conversation: {summary['longest_record']:,} tokens"
    if layouts := ", ".join(f"{name} ({count:,})" for name, count in index.get("layouts", {}).items()):
        yield f"fields read: {layouts}"
    if summary["unused_fields"]:
        yield f"fields not used: {', '.join(summary['unused_fields'])}"
    if summary["resumed_records"]:
        yield f"continued an interrupted run after {summary['resumed_records']:,} records"
    yield from (describe_note(name, note) for name, note in index.get("notes", {}).items())
    if held > train:
        yield "warning: more tokens are held out than trained on. Check --validation"


def _file_lists(index: dict[str, Any], summary: dict[str, Any]) -> Iterator[str]:
    decoded = [f"decoded {path} as {encoding}" for path, encoding in index.get("encodings", {}).items()]
    skipped = [f"skipped {file['path']}: {file['reason']}" for file in summary["skipped_files"]]
    for lines in (decoded, skipped):
        yield from lines[:_LISTED]
        if len(lines) > _LISTED:
            yield f"and {len(lines) - _LISTED:,} more (--json lists them all)"
