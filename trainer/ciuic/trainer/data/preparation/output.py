"""The types of index.json and of `prepare-data --json`."""

from typing import Any, Literal, NotRequired

from typing_extensions import TypedDict


class TokenizerEntry(TypedDict):
    kind: str
    vocab_size: int
    end: int
    end_of_turn: NotRequired[int]


class FileEntry(TypedDict):
    file: str
    bytes: int
    xxh3: str


class ShardEntry(FileEntry):
    tokens: int


class SplitEntry(TypedDict):
    """The optional keys describe conversations."""

    shards: list[ShardEntry]
    records: NotRequired[int]
    supervised_tokens: NotRequired[int]
    lengths: NotRequired[FileEntry]


class NoteEntry(TypedDict):
    count: int
    first: str


class SkippedFile(TypedDict):
    path: str
    reason: str
    reason_code: str
    reason_args: dict[str, Any]


class Segment(TypedDict):
    supervised: bool
    text: str


class Summary(TypedDict):
    files: int
    records: int
    tokens: int
    supervised_tokens: int
    truncated: int
    skipped_records: int
    skipped_files: list[SkippedFile]
    unused_fields: list[str]
    resumed_records: int
    sample: list[Segment]
    longest_record: NotRequired[int]


class Prepared(TypedDict):
    """The index of a prepared directory. `summary` is printed, but not stored."""

    version: Literal[1, 2]
    kind: NotRequired[Literal["conversations"]]
    dtype: Literal["uint16", "uint32"]
    tokenizer: TokenizerEntry
    documents: dict[str, int]
    splits: dict[str, SplitEntry]
    fingerprint: str
    layouts: NotRequired[dict[str, int]]
    encodings: NotRequired[dict[str, str]]
    unused_fields: NotRequired[list[str]]
    notes: NotRequired[dict[str, NoteEntry]]
    summary: NotRequired[Summary]
