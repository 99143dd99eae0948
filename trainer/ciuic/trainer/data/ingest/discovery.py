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

import xxhash

from ciuic.messages import Message
from ciuic.trainer.data.ingest.archives import is_archive
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.formats import RECORD_SUFFIXES, TEXT_SUFFIXES, detect_format, json_values
from ciuic.trainer.data.ingest.layouts import has_layout
from ciuic.trainer.data.ingest.messages import Conversation
from ciuic.trainer.data.ingest.records import Reader
from ciuic.trainer.data.ingest.streams import COMPRESSION_SUFFIXES, Format, SourceFile, members, open_stream

_DOCUMENTATION = re.compile(
    r"(readme|licen[cs]e|notice|changelog|citation)([-_.].*)?"
    r"|(requirements|(md5|sha\d+|check)sums?|manifest|data_?(card|sheet)|dataset_card|说明)\.(txt|md)",
    re.IGNORECASE,
)
_TRAINING = re.compile(r"(?<![a-z])train(?:ing)?(?:set|data)?(?![a-z])|训练集")
_EVALUATION = re.compile(
    r"(?<![a-z])(?:test(?:ing)?|val|valid|validation|dev|eval(?:uation)?|h[eo]ld ?out)(?:set|data)?(?![a-z])"
    "|测试集|验证集"
)
_SUFFIXES = "|".join(map(re.escape, (*RECORD_SUFFIXES, *COMPRESSION_SUFFIXES, ".txt", ".bin")))
_NOT_WORDS = re.compile(rf"\d-of-\d+(-[0-9a-f]{{16}})?|({_SUFFIXES})\b|[\W\d_]")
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


def _library_files(root: Path) -> list[SourceFile]:
    paths = {path.relative_to(root): path for path in root.rglob("*") if path.suffix in TEXT_SUFFIXES}
    return [
        SourceFile(name=name.as_posix(), path=path, size=path.stat().st_size, format=Format.STDLIB)
        for name, path in paths.items()
        if "site-packages" not in name.parts and path.is_file()
    ]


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
        self._unclear: set[str] = set()
        self.held_out = self._collect(validation, _EVALUATION)
        self._held = {key for file in self.held_out for key in _identities(file)}
        held_conversations, self.conversations = self.conversations, False
        self.files = self._collect(sources, _TRAINING)
        if self.held_out and self.files and held_conversations != self.conversations:
            raise PrepareError(Message("prepare.validation_kind"))
        for file in (*self.files, *self.held_out):  # left out of a folder, but also given by name
            if self.skipped.get(str(file)) in {Skip.EVALUATION, Skip.TRAINING, Skip.PACKED_COPY}:
                del self.skipped[str(file)]
        if unclear := sorted(self._unclear.intersection(self.skipped)):
            raise PrepareError(Message("prepare.unclear_split", file=unclear[0]))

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
            return _library_files(source)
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
        """Without the other splits and the compressed copies in a published data set.

        Only a whole name marks a split. A word in a name makes the file unclear, if the name ends with it or is
        otherwise like that of a file which is read.
        """
        names = {file.name: file for file in files}
        splits = {file: _split(file.member or file.name) for file in files if not file.is_text}
        texts = {
            file: _split(file.member or file.name) for file in files if file.is_text and file.suffix == ".txt"
        }
        if any(kind is _TRAINING for kind, _, _ in texts.values()):  # else `test` may be in source code
            splits |= texts
        read = {before + after for kind, before, after in splits.values() if kind in (None, wanted)}
        has_wanted = (wanted, "", "") in splits.values()
        left_out = {}
        for file, (kind, before, after) in splits.items():
            stem, suffix = os.path.splitext(file.name)  # noqa: PTH122 - keeps the folder
            rest = before + after
            if kind not in (None, wanted) and any(
                not after or rest.startswith(other) or other.startswith(rest) for other in read
            ):
                left_out[str(file)] = Skip.EVALUATION if kind is _EVALUATION else Skip.TRAINING
                if rest or not has_wanted:
                    self._unclear.add(str(file))
            elif suffix.lower() in COMPRESSION_SUFFIXES and stem in names:
                if _content_digest(file) != _content_digest(names[stem]):
                    raise PrepareError(Message("prepare.differing_copy", file=file))
                left_out[str(file)] = Skip.PACKED_COPY
        self.skipped |= left_out
        return [file for file in files if str(file) not in left_out]

    def _walk(self, path: Path, name: str) -> Iterator[SourceFile]:
        above = (parent.resolve() for parent in path.parents[: len(PurePath(name).parts)])
        if path.is_dir() and not (
            path.is_symlink() and any(_overlap(path.resolve(), each) for each in above)
        ):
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
            and len(json_values(file, self._reader, 2)) == 2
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
        values = json_values(file, self._reader, 2) if small_json else []
        return len(values) == 1 and not (isinstance(values[0], dict) and has_layout(values[0]))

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


def _content_digest(file: SourceFile) -> bytes:
    state = xxhash.xxh3_64()
    with open_stream(file) as stream:
        while data := stream.content.read(1 << 20):
            state.update(data)
    return state.digest()


def _overlap(one: Path, other: Path) -> bool:
    return one.is_relative_to(other) or other.is_relative_to(one)


def _split(name: str) -> tuple[re.Pattern[str] | None, str, str]:
    """(kind of split, the letters before its word, those after it). The innermost whole name in the path counts first."""
    parts = [_NOT_WORDS.sub(" ", part) for part in reversed(name.lower().split("/"))]
    found = [
        (kind, part[: word.start()].replace(" ", ""), part[word.end() :].replace(" ", ""))
        for part in parts
        for kind in (_TRAINING, _EVALUATION)
        if (word := kind.search(part))
    ]
    return min(found, key=lambda each: any(each[1:]), default=(None, parts[0].replace(" ", ""), ""))
