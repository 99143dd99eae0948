"""The summary of a preparation, as JSON and as text. The sample is decoded from the shards as written."""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from ciuic.config.sections.data import SUPERVISED_BIT, TOKENIZER, holds_conversations
from ciuic.messages import Message, localize
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.preparation.encoders import Note
from ciuic.trainer.data.preparation.output import Segment, Summary
from ciuic.trainer.data.tokenizer import BYTES_END, END_TOKEN, LibraryTokenizer

_SKIPS = (Note.EMPTY, Note.NO_ANSWER, Note.ANSWER_CUT_OFF)
_TEXT_SAMPLE_TOKENS = 128
_LISTED = 10
_SEGMENT_CHARACTERS = 400
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`skipped` maps paths to message codes; `resumed_records` were already written by an interrupted run."""

    index: dict[str, Any]
    files: int
    skipped: Mapping[str, str]
    resumed_records: int = 0


def summarize(target: Path, outcome: Outcome) -> Summary:
    index = outcome.index
    splits = index["splits"].values()
    notes = {name: note["count"] for name, note in index.get("notes", {}).items()}
    summary: Summary = {
        "files": outcome.files,
        "records": sum(index["documents"].values()),
        "tokens": sum(map(_tokens, splits)),
        "supervised_tokens": sum(split.get("supervised_tokens", _tokens(split)) for split in splits),
        "truncated": notes.get(Note.TRUNCATED, 0),
        "skipped_records": sum(notes.get(name, 0) for name in _SKIPS),
        "skipped_files": [
            {"path": path, "reason": Message(str(code)), "reason_code": str(code), "reason_args": {}}
            for path, code in outcome.skipped.items()
        ],
        "unused_fields": index.get("unused_fields", []),
        "resumed_records": outcome.resumed_records,
        "sample": _sample(target, index),
    }
    if holds_conversations(index):
        lengths = (np.fromfile(target / split["lengths"]["file"], "<u4") for split in splits)
        summary["longest_record"] = max(int(each.max(initial=0)) for each in lengths)
    return summary


def _tokens(split: Mapping[str, Any]) -> int:
    return sum(shard["tokens"] for shard in split["shards"])


def _sample(target: Path, index: dict[str, Any]) -> list[Segment]:
    """The first training record as runs of supervised and unsupervised text."""
    train, decode = index["splits"]["train"], _decoder(target)
    if not train["shards"]:
        raise PrepareError(Message("prepare.target_exists", target=target))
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
    return Message(
        "prepare.note", what=Message(f"prepare.note_{name}"), count=note["count"], where=note["first"]
    )


def report(target: Path, index: dict[str, Any], summary: Summary) -> str:
    lines = [localize(line) for line in (*_counts(target, index, summary), *_file_lists(index, summary))]
    lines.append(localize(Message("prepare.sample")))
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


def _counts(target: Path, index: dict[str, Any], summary: Summary) -> Iterator[str]:
    train, held = _tokens(index["splits"]["train"]), _tokens(index["splits"]["validation"])
    vocabulary = index["tokenizer"]["vocab_size"]
    yield Message("prepare.totals", target=target, train=train, held=held, size=vocabulary)
    yield Message("prepare.files", read=summary["files"], skipped=len(summary["skipped_files"]))
    yield (
        Message(
            "prepare.records",
            all=summary["records"],
            held=index["documents"]["validation"],
            truncated=summary["truncated"],
            skipped=summary["skipped_records"],
        )
    )
    yield Message("prepare.tokens", all=summary["tokens"], supervised=summary["supervised_tokens"])
    if "longest_record" in summary:
        yield Message("prepare.longest", tokens=summary["longest_record"])
    if layouts := ", ".join(f"{name} ({count:,})" for name, count in index.get("layouts", {}).items()):
        yield Message("prepare.fields_read", fields=layouts)
    if summary["unused_fields"]:
        yield Message("prepare.fields_unused", fields=", ".join(summary["unused_fields"]))
    if summary["resumed_records"]:
        yield Message("prepare.resumed", records=summary["resumed_records"])
    yield from (describe_note(name, note) for name, note in index.get("notes", {}).items())


def _file_lists(index: dict[str, Any], summary: Summary) -> Iterator[str]:
    decoded = [
        Message("prepare.decoded", path=path, encoding=encoding)
        for path, encoding in index.get("encodings", {}).items()
    ]
    skipped = [
        Message("prepare.skipped_file", path=file["path"], reason=file["reason"])
        for file in summary["skipped_files"]
    ]
    for lines in (decoded, skipped):
        yield from lines[:_LISTED]
        if len(lines) > _LISTED:
            yield Message("prepare.more", count=len(lines) - _LISTED)
