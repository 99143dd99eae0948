"""Expands files, folders, zip archives and patterns into the files to read and the files to skip."""

import glob
import os
import re
import sysconfig
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from enum import StrEnum
from pathlib import Path, PurePath

from contract.messages import Message
from trainer.data.ingest.errors import PrepareError
from trainer.data.ingest.formats import RECORD_SUFFIXES, TEXT_SUFFIXES, count_json_values, detect_format
from trainer.data.ingest.messages import Conversation
from trainer.data.ingest.records import Reader
from trainer.data.ingest.streams import COMPRESSION_SUFFIXES, Format, SourceFile, unreadable

_DOCUMENTATION = re.compile(r"(readme|licen[cs]e|notice|changelog|citation)([-_.].*)?", re.IGNORECASE)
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

    Folders in `exclude` (the output) are not searched.
    """

    def __init__(self, sources: Sequence[Path], reader: Reader, exclude: Sequence[Path] = ()) -> None:
        self._reader = replace(reader, encodings={})  # shares `unused`; skipped files report no encoding
        self._exclude = {path.resolve() for path in exclude}
        self.skipped: dict[str, Skip] = {}
        self.conversations = False
        unique: dict[tuple[Path, str], SourceFile] = {}
        for source in sources:
            for file in self._expand(Path(os.path.expanduser(source))):  # noqa: PTH111 - keeps "~$name"
                first = unique.setdefault((file.path.absolute(), file.member), file)
                if first is not file and file.format is not Format.MEGATRON:
                    self.skipped[str(file)] = Skip.DUPLICATE
        self.files = sorted(unique.values(), key=lambda file: (file.name, file.path))

    def _expand(self, source: Path) -> list[SourceFile]:
        if source == standard_library():
            return [
                SourceFile(name=name, path=path, size=path.stat().st_size, format=Format.STDLIB)
                for name, path in source_files([source])
            ]
        if source.suffix == ".idx" and source.is_file():
            source = source.with_suffix(".bin")
        elif not source.exists() and Path(f"{source}.idx").is_file():
            source = Path(f"{source}.bin")
        matches = [source] if source.exists() else sorted(map(Path, glob.glob(str(source), recursive=True)))  # noqa: PTH207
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
        return self._select([file for file in files if file.format is not Format.UNKNOWN])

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
            yield from _members(file) if path.suffix.lower() == ".zip" else [file]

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


def _members(file: SourceFile) -> list[SourceFile]:
    try:
        with zipfile.ZipFile(file.path) as archive:
            entries = [entry for entry in archive.infolist() if not entry.is_dir()]
    except zipfile.BadZipFile as error:
        raise unreadable(file, error) from error
    if any(entry.flag_bits & 1 for entry in entries):
        raise PrepareError(Message("prepare.encrypted", file=file))
    return [
        replace(file, name=f"{file.name}/{entry.filename}", member=entry.filename, size=entry.file_size)
        for entry in entries
    ]
