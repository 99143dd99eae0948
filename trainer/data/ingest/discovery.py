"""Expands files, folders, archives and patterns into the files to read and the files to skip."""

import glob
import os
import re
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from enum import StrEnum
from pathlib import Path, PurePath

from contract.messages import Message
from trainer.data.ingest.archives import is_archive
from trainer.data.ingest.errors import PrepareError
from trainer.data.ingest.formats import RECORD_SUFFIXES, TEXT_SUFFIXES, count_json_values, detect_format
from trainer.data.ingest.messages import Conversation
from trainer.data.ingest.records import Reader
from trainer.data.ingest.streams import COMPRESSION_SUFFIXES, Format, SourceFile, members

_DOCUMENTATION = re.compile(
    r"(readme|licen[cs]e|notice|changelog|citation)([-_.].*)?"
    r"|(requirements|(md5|sha\d+|check)sums?|manifest|data_?(card|sheet)|dataset_card|说明)\.(txt|md)",
    re.IGNORECASE,
)
_TRAINING = re.compile(r"(?<![a-z])train(ing)?(?![a-z])|训练集", re.IGNORECASE)
_EVALUATION = re.compile(
    r"(?<![a-z])(test|val|valid|validation|dev|eval)(?![a-z])|测试集|验证集", re.IGNORECASE
)
_CACHE = re.compile(r"(^|/)(site-packages/|\.git/|\.cache/|\._|cache-\w+\.arrow$)")
_HIDDEN = re.compile(r"(^|/)\.[^./]")
_CODE_SUFFIXES = frozenset({".py", ".toml", ".c", ".h", ".cpp", ".js"})
_CODE_TREE_FILES = 10
_METADATA_BYTES = 1 << 20


class Skip(StrEnum):
    """Why a file is not read, as a message code."""

    UNSUPPORTED = "prepare.skip_unsupported"
    NOT_REGULAR = "prepare.skip_not_regular"
    HIDDEN = "prepare.skip_hidden"
    METADATA = "prepare.skip_metadata"
    EMPTY = "prepare.skip_empty"
    DUPLICATE = "prepare.skip_duplicate"
    NOT_CONVERSATIONS = "prepare.skip_not_conversations"
    EVALUATION = "prepare.skip_evaluation"
    TRAINING = "prepare.skip_training"
    PACKED_COPY = "prepare.skip_packed_copy"


def standard_library() -> Path:
    """The sources of the Python that runs this: a corpus that every machine has."""
    return Path(sysconfig.get_path("stdlib"))


def source_files(sources: Sequence[Path]) -> list[tuple[str, Path]]:
    """(name, path) of each text file under the sources, in an order that does not depend on the file system."""
    found: list[tuple[str, Path]] = []
    for source in sources:
        if source.is_file():
            found.append((source.name, source))
            continue
        if not source.is_dir():
            raise PrepareError(Message("prepare.source_missing", source=source))
        for path in source.rglob("*"):
            name = path.relative_to(source)
            if path.suffix in TEXT_SUFFIXES and "site-packages" not in name.parts and path.is_file():
                found.append((name.as_posix(), path))
    return sorted(found)


class Inventory:
    """The `files` to read in order, the `skipped` ones with reasons, and whether they hold `conversations`.

    Folders in `exclude` (the output) are not searched. The files of the `validation` sources are `held_out`, and are
    not among `files` even if a source contains them.
    """

    def __init__(
        self,
        sources: Sequence[Path],
        reader: Reader,
        exclude: Sequence[Path] = (),
        validation: Sequence[Path] = (),
    ) -> None:
        self._reader = replace(reader, encodings={})  # shares `unused`; skipped files report no encoding
        self._exclude = {path.resolve() for path in exclude}
        self.skipped: dict[str, Skip] = {}
        self.conversations = False
        self._held: set[object] = set()
        self.held_out = self._collect(validation, _EVALUATION)
        self._held = {key for file in self.held_out for key in _identities(file)}
        held_conversations, self.conversations = self.conversations, False
        self.files = self._collect(sources, _TRAINING)
        if self.held_out and self.files and held_conversations != self.conversations:
            raise PrepareError(Message("prepare.validation_kind"))
        for file in (*self.files, *self.held_out):  # left out of a folder, but also given by name
            if self.skipped.get(str(file)) in {Skip.EVALUATION, Skip.TRAINING, Skip.PACKED_COPY}:
                del self.skipped[str(file)]

    def _collect(self, sources: Sequence[Path], wanted: re.Pattern[str]) -> list[SourceFile]:
        unique: dict[tuple[Path, str], SourceFile] = {}
        for source in sources:
            for file in self._expand(Path(os.path.expanduser(source)), wanted):  # noqa: PTH111 - keeps "~$name"
                first = unique.setdefault((file.path.absolute(), file.member), file)
                if first is not file and file.format is not Format.MEGATRON:
                    self.skipped[str(file)] = Skip.DUPLICATE
        files = [
            file for file in unique.values() if not self._held or self._held.isdisjoint(_identities(file))
        ]
        if unique and not files:
            raise PrepareError(Message("prepare.all_held_out"))
        return sorted(files, key=lambda file: (file.name, file.path))

    def _expand(self, source: Path, wanted: re.Pattern[str]) -> list[SourceFile]:
        if source == standard_library():
            return [
                SourceFile(name=name, path=path, size=path.stat().st_size, format=Format.STDLIB)
                for name, path in source_files([source])
            ]
        matches = [
            path.with_suffix(".bin") if path.suffix == ".idx" and path.with_suffix(".bin").is_file() else path
            for path in _matches(source)
            or _matches(Path(f"{source}.idx"))  # Megatron data goes by its prefix
        ]
        if not any(path.is_file() or path.is_dir() for path in matches):
            raise PrepareError(Message("prepare.source_missing", source=source))
        found = {
            str(file): file
            for path in matches
            for file in self._walk(path, "" if path.is_dir() else path.name)
        }
        named = {str(path) for path in matches}
        files = [self._identify(file, named=str(file.path / file.member) in named) for file in found.values()]
        if self.skipped.get(str(source)) is Skip.UNSUPPORTED:
            raise PrepareError(Message("prepare.unsupported_file", file=source))
        files = [file for file in files if file.format is not Format.UNKNOWN]
        return self._select(self._of_split(files, wanted) if source.exists() else files)

    def _of_split(self, files: list[SourceFile], wanted: re.Pattern[str]) -> list[SourceFile]:
        """Without the other splits and the compressed copies in a published data set."""
        names = {file.name for file in files}
        splits = {file: _split(file.member or file.name) for file in files if not file.is_text}
        has_wanted = wanted in splits.values()
        left_out = {}
        for file, split in splits.items():
            stem, suffix = os.path.splitext(file.name)  # noqa: PTH122 - keeps the folder
            if has_wanted and split not in (None, wanted):
                left_out[str(file)] = Skip.EVALUATION if split is _EVALUATION else Skip.TRAINING
            elif suffix.lower() in COMPRESSION_SUFFIXES and stem in names:
                left_out[str(file)] = Skip.PACKED_COPY
        self.skipped |= left_out
        return [file for file in files if str(file) not in left_out]

    def _walk(self, path: Path, name: str) -> Iterator[SourceFile]:
        if path.is_dir() and not (name and path.is_symlink()):
            if _CACHE.search(f"{name}/"):
                self.skipped[str(path)] = Skip.HIDDEN
            elif path.resolve() not in self._exclude:
                for child in sorted(path.iterdir()):
                    yield from self._walk(child, PurePath(name, child.name).as_posix())
        elif not path.is_file():
            self.skipped[str(path)] = Skip.NOT_REGULAR
        elif not (path.suffix == ".idx" and path.with_suffix(".bin").is_file()):
            file = SourceFile(name=name, path=path, size=path.stat().st_size)
            yield from members(file) if is_archive(path) else [file]

    def _identify(self, file: SourceFile, *, named: bool) -> SourceFile:
        """The file with its format; a skipped file keeps `Format.UNKNOWN`."""
        suffix = PurePath(file.name).suffix.lower()
        known = suffix in {".bin", *TEXT_SUFFIXES, *RECORD_SUFFIXES, *COMPRESSION_SUFFIXES}
        hidden = _CACHE.search(file.name) or (_HIDDEN.search(file.name) and suffix not in TEXT_SUFFIXES)
        if hidden and not named:
            self.skipped[str(file)] = Skip.HIDDEN
        elif not file.size:
            self.skipped[str(file)] = Skip.EMPTY
        elif (named or known) and (found := detect_format(file, self._reader)) is not Format.UNKNOWN:
            return replace(file, format=found)
        elif (
            not suffix
            and count_json_values(file, self._reader, 2) == 2
            and detect_format(file, self._reader) is Format.JSON
        ):
            return replace(file, format=Format.JSON)  # such as Spark's part-00000
        else:
            self.skipped[str(file)] = Skip.UNSUPPORTED
        return file

    def _select(self, files: list[SourceFile]) -> list[SourceFile]:
        """Separate the data of one source from the files that accompany it."""
        texts = [file for file in files if file.is_text]
        data, failures = self._probe([file for file in files if not file.is_text], alone=len(files) == 1)
        prose = sum(file.size for file in texts if not _DOCUMENTATION.fullmatch(PurePath(file.name).name))
        is_code = sum(file.suffix in _CODE_SUFFIXES for file in texts) >= _CODE_TREE_FILES
        is_text_tree = (is_code or not data) and prose > sum(file.size for file in (*failures, *data))
        for file, error in failures.items():
            if is_text_tree and file.suffix in TEXT_SUFFIXES:  # such as package.json in source code
                texts.append(replace(file, format=Format.TEXT))
            elif (is_text_tree and file.format is Format.CSV) or (data and self._is_metadata(file)):
                self.skipped[str(file)] = Skip.METADATA
            elif not self._is_metadata(file) or all(map(self._is_metadata, failures)):
                raise error
        return data + [file for file in texts if not data or self._belongs_to_data(file, is_code)]

    def _probe(
        self, files: list[SourceFile], *, alone: bool
    ) -> tuple[list[SourceFile], dict[SourceFile, PrepareError]]:
        """(files whose first record is usable, errors of the others)."""
        data, failures = [], {}
        for file in files:
            try:
                with closing(self._reader.records(file)) as records:
                    first = next(records, None)
            except PrepareError as error:
                failures[file] = error
                continue
            if first is None or (_HIDDEN.search(file.name) and not alone):
                self.skipped[str(file)] = Skip.HIDDEN if first else Skip.EMPTY
            else:
                data.append(file)
                self.conversations |= isinstance(first.value, Conversation)
        return data, failures

    def _is_metadata(self, file: SourceFile) -> bool:
        small_json = file.suffix == ".json" and file.size < _METADATA_BYTES
        return small_json and count_json_values(file, self._reader, 2) == 1

    def _belongs_to_data(self, file: SourceFile, is_code: bool) -> bool:
        is_loading_script = file.suffix in _CODE_SUFFIXES and not is_code
        if (
            is_loading_script
            or _DOCUMENTATION.fullmatch(PurePath(file.name).name)
            or _HIDDEN.search(file.name)
        ):
            self.skipped[str(file)] = Skip.METADATA
        elif self.conversations:
            self.skipped[str(file)] = Skip.NOT_CONVERSATIONS
        return str(file) not in self.skipped


def _identities(file: SourceFile) -> tuple[object, object]:
    """What a file shares with its links, and with a compressed copy beside it."""
    status, path = file.path.stat(), file.path.parent.resolve() / file.path.name / file.member
    unpacked = path.with_suffix("") if path.suffix.lower() in COMPRESSION_SUFFIXES else path
    return (status.st_dev, status.st_ino, file.member), unpacked


def _matches(source: Path) -> list[Path]:
    return [source] if source.exists() else sorted(map(Path, glob.glob(str(source), recursive=True)))  # noqa: PTH207


def _split(name: str) -> re.Pattern[str] | None:
    """The kind of split that the innermost telling part of a path names."""
    kinds = (
        kind for part in reversed(name.split("/")) for kind in (_TRAINING, _EVALUATION) if kind.search(part)
    )
    return next(kinds, None)
