"""What a recipe needs to know about its data: the lengths of conversations, their packing, and what cannot be trained."""

import sys
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import xxhash

from ciuic.config.packing import Packing
from ciuic.config.sections.data import INDEX, Data, data_problem, holds_conversations, in_storage
from ciuic.messages import Message
from ciuic.system import files
from ciuic.system.errors import located

WORD = 4  # bytes of a token and of a record length


def record_lengths(split: Mapping[str, Any], read: Callable[[str], bytes]) -> "array[int]":
    """The token count of each record in this split of an index; `read` returns a file of the data set.

    Raises:
        OSError: the file cannot be read or does not match the index.
    """
    entry = split["lengths"]
    content = read(entry["file"])
    lengths = array("I", content[: len(content) // WORD * WORD])
    if sys.byteorder == "big":
        lengths.byteswap()
    intact = "xxh3" not in entry or entry["xxh3"] == xxhash.xxh3_64_hexdigest(content)
    if not intact or sum(lengths) * WORD != sum(shard["bytes"] for shard in split["shards"]):
        raise OSError(Message("dataset.lengths_mismatch", file=entry["file"]))
    return lengths


def packing_of(lengths: "array[int]", data: Data, sequence_length: int) -> Packing:
    """How records of these lengths are packed under these settings."""
    return Packing(Counter(lengths), sequence_length, truncate=data.long_records != "skip")


def family_problem(family: str) -> str:
    """Why this model family cannot be trained on packed conversations; "" if it can."""
    if family != "deepseek_v4":
        return ""
    return Message("dataset.v4_conversations")


def packing_problem(split: str, packing: Packing, data: Data, sequence_length: int) -> str:
    """Why this split cannot be used as it is packed; "" if it can."""
    if packing.too_long and data.long_records == "refuse":
        count, total, fit = packing.too_long, packing.records, packing.longest - 1
        return Message("dataset.long_refuse", count=count, total=total, length=sequence_length, fit=fit)
    if packing.sequences:
        return ""
    if split == "validation":
        return Message("dataset.no_validation")
    return Message("dataset.nothing_fits", n=packing.longest)


def _local(data: Data) -> Iterator[tuple[Path, Mapping[str, Any]]]:
    """The complete local corpora with their indexes. Object storage is checked when training starts."""
    for corpus in data.sources:
        path = Path(corpus.path)
        if corpus.path and not in_storage(corpus.path) and not data_problem(path):
            yield path, files.read_json(path / INDEX) or {}


def has_local_conversations(data: Data) -> bool:
    """Whether samples are known to be packed conversations."""
    return any(holds_conversations(index) for _, index in _local(data))


def holds_out(data: Data, sequence_length: int) -> bool:
    """Whether every corpus is known to have something to evaluate."""
    return sum(_has_validation(index, sequence_length) for _, index in _local(data)) == len(data.sources)


def _has_validation(index: Mapping[str, Any], sequence_length: int) -> bool:
    tokens = sum(shard.get("tokens", 0) for shard in index["splits"]["validation"]["shards"])
    return bool(tokens > (0 if holds_conversations(index) else sequence_length))


def _keeps_a_label(
    path: Path, split: Mapping[str, Any], lengths: Iterator[int], sequence_length: int
) -> bool:
    """Whether any record has a supervised token after truncation. Usually the first one has."""
    for shard in split["shards"]:
        with (path / shard["file"]).open("rb") as file:
            while file.tell() < shard["bytes"]:
                kept = file.read(next(lengths) * WORD)[: (sequence_length + 1) * WORD]
                if not kept[WORD - 1 :: WORD].isascii():  # the top bit of a little-endian word
                    return True
    return False


def _conversation_problem(path: Path, name: str, split: Mapping[str, Any], data: Data, length: int) -> str:
    try:
        lengths = record_lengths(split, lambda file: (path / file).read_bytes())
        problem = packing_problem(name, packing_of(lengths, data, length), data, length)
        if not problem and not _keeps_a_label(path, split, iter(lengths), length):
            return Message("dataset.answers_cut_off", length=length)
    except OSError as error:
        return str(error)
    return problem


def split_problems(data: Data, *, family: str, sequence_length: int) -> list[str]:
    """What prevents training and evaluating on the local data, as `section.key: sentence`."""
    found = []
    for path, index in _local(data):
        problems = []
        if holds_conversations(index):
            if problem := family_problem(family):
                return [located("model.family", problem)]
            names = ("train", "validation") if data.evaluate_interval_steps else ("train",)
            problems = [
                _conversation_problem(path, name, index["splits"][name], data, sequence_length)
                for name in names
            ]
        elif data.evaluate_interval_steps and not _has_validation(index, sequence_length):
            problems.append(Message("dataset.no_validation"))
        key = "data.corpora" if data.corpora else "data.path"
        found += [located(key, located(path, problem)) for problem in problems if problem]
    return found
