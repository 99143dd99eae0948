"""[data]: the prepared token shards, their order, and the held-out part."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import Field

from ciuic.config.sections.base import Section
from ciuic.config.sections.copies import Service
from ciuic.messages import Message
from ciuic.system import files
from ciuic.system.errors import located, plainly, within

INDEX = "index.json"
INDEX_VERSION = 1
CONVERSATIONS_VERSION = 2
CONVERSATIONS = "conversations"  # "kind" in the index
SUPERVISED_BIT = 1 << 31  # set on the tokens of a conversation that are labels
TOKENIZER = "tokenizer.json"  # beside the index, unless the tokens are bytes
_SCHEME = "s3://"
_BUCKET = re.compile(r"s3://(?P<bucket>[A-Za-z0-9.\-_]+)(?:/(?P<prefix>[^\s?#]*))?\Z")


def bucket_of(path: str) -> tuple[str, str]:
    """(bucket, prefix) of a place in object storage; ("", "") for a directory."""
    found = _BUCKET.match(path)
    return (found["bucket"], (found["prefix"] or "").strip("/")) if found else ("", "")


def in_storage(path: str) -> bool:
    """Whether this is meant to be a place in object storage."""
    return path.startswith(_SCHEME)


class Corpus(Section):
    """[[data.corpora]]: one of several prepared directories."""

    path: str
    """A directory written by `ciuic trainer prepare-data`, like [data] path."""
    weight: float = Field(default=1.0, gt=0)
    """Sampling weight, relative to the other corpora. A small corpus with a large weight is repeated before a large
    one is exhausted."""


class Data(Section):
    """Training data and evaluation on the validation split."""

    path: str = ""
    """Directory written by `ciuic trainer prepare-data`, relative to the recipe or else the working directory. Or
    `s3://bucket/prefix` with a copy of such a directory: [node] stage then downloads it, and samples not yet staged
    are fetched on demand."""
    store: Service = Field(default_factory=Service)
    """Object storage settings for an `s3://` path."""
    corpora: list[Corpus] = Field(default_factory=list)
    """Several directories instead of `path`, mixed by weight. All must have the same tokenizer: prepare the others with
    `--tokenizer` and the first."""
    long_records: Literal["refuse", "truncate", "skip"] = "refuse"
    """What happens to a conversation that does not fit [batch] sequence_length: the recipe is refused, the
    conversation's end is cut off, or it is left out. The training log reports how many are affected."""
    evaluate_interval_steps: int = Field(default=0, ge=0)
    """Steps between evaluations on the validation split; 0 disables them. Unset, a local split is evaluated at the end."""
    evaluate_samples: int = Field(default=64, ge=1)
    """Samples per evaluation across all ranks, rounded up to whole micro-batches. Several corpora are mixed as in
    training."""

    @property
    def sources(self) -> list[Corpus]:
        """The corpora, be it one or several."""
        return self.corpora or [Corpus(path=self.path)]

    @property
    def stored(self) -> bool:
        """Whether any of it is in object storage."""
        return any(in_storage(corpus.path) for corpus in self.sources)

    def contradictions(self) -> list[str]:
        wrong = [its for its in self.sources if in_storage(its.path) and not bucket_of(its.path)[0]]
        # Not echoed: whoever writes a key into an address must not find it in a log.
        return [
            *(located("corpora" if self.corpora else "path", Message("config.bucket_format")) for _ in wrong),
            *(within("store", text) for text in self.store.contradictions()),
        ]

    def missing(self) -> list[str]:
        """What keeps the data from being used, as `key: sentence`; empty when nothing does.

        Object storage is not asked here, but at the start: who checks a recipe may have no key.
        """
        if self.corpora:
            if self.path:
                return [located("path", Message("dataset.path_and_corpora"))]
            paths = [Path(corpus.path) for corpus in self.corpora if not in_storage(corpus.path)]
            problems = [problem for path in paths if (problem := data_problem(path))]
            return [located("corpora", problem) for problem in problems or _other_tokenizers(paths)]
        if not self.path:
            return [located("path", Message("dataset.path_required"))]
        problem = "" if in_storage(self.path) else data_problem(Path(self.path))
        return [located("path", problem)] if problem else []


def _other_tokenizers(paths: list[Path]) -> list[str]:
    kept = [(files.read_bytes(path / INDEX) or b"{}", files.read_bytes(path / TOKENIZER)) for path in paths]
    return other_tokenizers([str(path) for path in paths], kept)


def other_tokenizers(names: Sequence[str], kept: Sequence[tuple[bytes, bytes | None]]) -> list[str]:
    """Corpora whose tokens mean something else than those of the first; `kept`: index and tokenizer of each."""
    found = [(_vocabulary(index), tokenizer) for index, tokenizer in kept]
    return [
        Message("dataset.tokenizers_differ", name=name, first=names[0])
        for name, its in zip(names, found, strict=True)
        if its != found[0]
    ]


def _vocabulary(index: bytes) -> dict[str, Any]:
    """What an index says about its token ids. Only conversations have an end-of-turn token, and they mix with text."""
    described = json.loads(index).get("tokenizer") or {}
    return {key: value for key, value in described.items() if key != "end_of_turn"}


def holds_conversations(index: Mapping[str, Any]) -> bool:
    """Whether this index describes conversations rather than a stream of text."""
    return bool(index.get("version") == CONVERSATIONS_VERSION and index.get("kind") == CONVERSATIONS)


def _version_problem(index: Mapping[str, Any], where: str | Path) -> str:
    if index.get("version") == INDEX_VERSION or holds_conversations(index):
        return ""
    known = f"{INDEX_VERSION}, {CONVERSATIONS_VERSION} ({CONVERSATIONS})"
    return Message(
        "dataset.format_version", where=where, index=INDEX, found=repr(index.get("version")), known=known
    )


def _files(index: Mapping[str, Any], split: str) -> list[Mapping[str, Any]]:
    part = index["splits"][split]
    return [*part["shards"], part["lengths"]] if holds_conversations(index) else list(part["shards"])


def index_problem(content: bytes, where: str) -> str:
    """Why a data set with this index cannot be trained from, "" when nothing is known against it."""
    try:
        index = json.loads(content)
        if problem := _version_problem(index, where):
            return problem
        for split in ("train", "validation"):
            for shard in _files(index, split):
                int(shard["bytes"])
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        return located(
            where,
            Message("dataset.index_unreadable", index=INDEX, kind=type(error).__name__, why=plainly(error)),
        )
    return ""


def _unprepared(path: Path) -> str:
    command = f"`ciuic trainer prepare-data OUT --source {path} --tokenizer MODEL`"
    prefix = str(path).removesuffix(".bin").removesuffix(".idx")
    if Path(f"{prefix}.idx").is_file() or any(path.glob("*.idx")):
        return Message("dataset.megatron", path=path, command=command)
    if path.is_file():
        return Message("dataset.raw_file", path=path, command=command)
    return Message("dataset.not_prepared", path=path, index=INDEX)


def data_problem(path: Path) -> str:
    """Why the directory cannot be trained from, "" when it can. Cheap: reads the index and looks at sizes.

    A directory without an index is one that no preparation finished, and counts as missing.
    """
    try:
        index = None if path.is_file() else files.read_json(path / INDEX)
        if index is None:
            return _unprepared(path)
        if problem := _version_problem(index, path):
            return problem
        for split in ("train", "validation"):
            for shard in _files(index, split):
                size = (path / shard["file"]).stat().st_size
                if size != shard["bytes"]:
                    return Message(
                        "dataset.shard_size", path=path, file=shard["file"], size=size, wanted=shard["bytes"]
                    )
    except FileNotFoundError as error:
        return Message("dataset.shard_missing", path=path, file=Path(str(error.filename)).name)
    except (OSError, ValueError, KeyError, TypeError) as error:
        return located(path, Message("dataset.unreadable", kind=type(error).__name__, why=plainly(error)))
    return ""
