"""What is read in which order, which part of it is held out, and a fingerprint of the input."""

import json
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from itertools import chain, groupby, islice
from typing import NamedTuple

import xxhash

from ciuic.config.sections.data import INDEX_VERSION
from ciuic.formats.checkpoints.manifest import digest_file
from ciuic.trainer.data.ingest.messages import Conversation
from ciuic.trainer.data.ingest.records import Reader, Record
from ciuic.trainer.data.ingest.streams import Format, SourceFile
from ciuic.trainer.data.preparation.settings import Recipe
from ciuic.trainer.data.preparation.splits import by_hash, held_out_documents, is_held_out

BATCH_CHARACTERS = 1 << 19
_RECORD_OVERHEAD = 64  # bounds the number of tiny records in a batch
Progress = Callable[[str, int, int], None]  # message code of the stage, bytes done, bytes in total


class Position(NamedTuple):
    """`records` of file number `file` are read; `done` is the progress in bytes."""

    file: int = 0
    records: int = 0
    done: int = 0


@dataclass(frozen=True, kw_only=True)
class Batch:
    records: list[Record]
    end: Position


def text_fingerprint(documents: Iterable[tuple[str, str]], recipe: Recipe) -> str:
    """A hash of the recipe and of (name, text) pairs."""
    # Directories from before there was a choice of the tokenizer must be recognised.
    decides = {key: value for key, value in asdict(recipe).items() if key != "tokenizer" or value}
    state = xxhash.xxh3_128(json.dumps([INDEX_VERSION, decides], sort_keys=True).encode())
    for name, text in documents:
        state.update(f"{name}\0{len(text)}\0".encode(errors="surrogateescape"))
        state.update(text.encode(errors="replace"))
    return state.hexdigest()


class Plan:
    """The order in which a preparation reads its records, and which are held out. `scan` precedes `holds_out`.

    Plain text is listed first and split by size. Records can be too many to list, and are split by count.
    With a cap, files are taken in the order of a hash of their names, so that the part is a mixture of the whole.
    `validation` files are held out whole, outside the cap. They come first, so that an error in them costs little.
    """

    def __init__(
        self,
        files: Sequence[SourceFile],
        reader: Reader,
        recipe: Recipe,
        validation: Sequence[SourceFile] = (),
    ) -> None:
        self.reader, self._recipe, self._cap = reader, recipe, recipe.cap_bytes
        self.files = sorted(files, key=lambda file: by_hash(file.name)) if self._cap else list(files)
        self._plain = all(file.is_text for file in (*files, *validation))
        self._limits: dict[SourceFile, int] = {}
        self._held: dict[int, float] = {}
        if self._cap:
            self._limits = {self.files[end.file]: end.records for _, end in self.records()}
            self.files, self._cap = sorted(self._limits, key=lambda file: f"{file.name}#"), 0
        self.files[:0] = validation
        self.validation_files = len(validation)
        self.size = sum(file.size for file in self.files)

    def scan(self, progress: Progress) -> str:
        """Read the input once and return its fingerprint. Must precede `holds_out`."""
        contents = self._scan_text(progress) if self._plain else self._scan_files(progress)
        boundary = [("validation files", str(self.validation_files))] if self.validation_files else []
        return text_fingerprint(chain(boundary, contents), self._recipe)

    def _scan_text(self, progress: Progress) -> Iterator[tuple[str, str]]:
        names, sizes = [], []
        for record, end in self.records():
            names.append(f"{self.files[end.file].name}#{end.records - 1:06d}")
            sizes.append(len(record.value))
            progress("prepare.stage_scanning", end.done + self.reader.position, self.size)
            yield names[-1], record.value
        self._held = held_out_documents(names, sizes, self._recipe.validation_share)

    def _scan_files(self, progress: Progress) -> Iterator[tuple[str, str]]:
        done, digests = 0, {}
        for file in self.files:
            progress("prepare.stage_scanning", done, self.size)
            done += file.size
            if file.path not in digests:
                digests[file.path] = digest_file(file.path)
            yield file.name, digests[file.path]
            if file.format is Format.MEGATRON:
                yield file.name, digest_file(file.path.with_suffix(".idx"))

    def holds_out(self, number: int) -> float:
        """The part of this record that is held out."""
        return (
            self._held.get(number, 0) if self._plain else is_held_out(number, self._recipe.validation_share)
        )

    def records(self, start: Position | None = None) -> Generator[tuple[Record, Position], None, None]:
        """Each record after `start`, with the position after it."""
        first, skip, _ = start or Position()
        done, taken = sum(file.size for file in self.files[:first]), 0
        for number, file in enumerate(self.files[first:], first):
            with closing(self.reader.records(file)) as records:
                for count, record in enumerate(islice(records, skip, self._limits.get(file)), skip + 1):
                    yield record, Position(number, count, done)
                    if self._cap and (taken := taken + _byte_size(record)) >= self._cap:
                        return
            done, skip = done + file.size, 0

    def batches(self, start: Position) -> Generator[Batch, None, None]:
        """No batch has records of both validation and training files."""
        for _, part in groupby(self.records(start), lambda item: item[1].file < self.validation_files):
            yield from self._batches(part)

    def _batches(self, part: Iterable[tuple[Record, Position]]) -> Iterator[Batch]:
        records, size = [], 0
        for record, end in part:
            records.append(record)
            size += len(record.value) + _RECORD_OVERHEAD
            if size >= BATCH_CHARACTERS:
                yield Batch(records=records, end=end._replace(done=end.done + self.reader.position))
                records, size = [], 0
        if records:
            done = end.done if end.file < self.validation_files else self.size
            yield Batch(records=records, end=end._replace(done=done))


def _byte_size(record: Record) -> int:
    value = record.value
    if isinstance(value, Conversation):
        value = "".join(
            message["content"] + message.get("reasoning_content", "") for message in value.messages
        )
    return len(value.encode(errors="replace")) if isinstance(value, str) else int(value.nbytes)
