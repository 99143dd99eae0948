"""Whether prepared data suits the model that a run starts from."""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ciuic.config.models.folder import TOKENIZER_FILES, read_object
from ciuic.config.models.vocabulary import difference, read_vocabulary
from ciuic.messages import Message
from ciuic.system.errors import located, plainly

if TYPE_CHECKING:  # ciuic.config imports this module
    from ciuic.config.sections.data import Data
    from ciuic.config.sections.model import Model

_JSON_VOCABULARIES = frozenset({"tokenizer.json", "vocab.json"})
_VOCABULARIES = _JSON_VOCABULARIES | {"tokenizer.model", "tiktoken.model"}


@dataclass(frozen=True, kw_only=True)
class DataTokenizer:
    """The index of a prepared data set and the tokenizer files beside it, by name."""

    index: Mapping[str, Any]
    files: Mapping[str, bytes]


def read_data_tokenizer(path: str, data: "Data") -> DataTokenizer:
    """The tokenizer of the data set in this folder or bucket.

    Raises:
        OSError, ValueError: it cannot be read.
    """
    from ciuic.replicas.data_sources import open_source  # noqa: PLC0415 - it imports ciuic.config

    files = {}
    with closing(open_source(path, data.store, os.environ)) as source:
        index = json.loads(source.whole("index.json"))
        for name in TOKENIZER_FILES:
            with suppress(FileNotFoundError):
                files[name] = source.whole(name)
    return DataTokenizer(index=index, files=files)


def data_tokenizer(path: str, data: "Data") -> DataTokenizer | None:
    """The same, or None if it cannot be read from here: whoever checks a recipe may have no key for the bucket."""
    try:
        found = read_data_tokenizer(path, data)
        return found if found.index["tokenizer"]["vocab_size"] > 0 else None
    except (OSError, ValueError, LookupError, TypeError):
        return None


def model_tokenizer(folder: Path) -> dict[str, bytes]:
    """The tokenizer files in a model folder, by name."""
    return {name: (folder / name).read_bytes() for name in TOKENIZER_FILES if (folder / name).is_file()}


def mismatch(data: DataTokenizer, model: Mapping[str, bytes]) -> str:
    """How the data's tokenizer differs from the one in these files, "" if no difference is known.

    Raises:
        ValueError: a file is damaged.
    """
    ours, theirs = read_vocabulary(data.files), read_vocabulary(model)
    if ours and theirs:
        return difference(ours, theirs)
    built_in = data.index["tokenizer"].get("kind") in {"bytes", "bpe"}
    return Message("models.builtin_tokenizer") if built_in and _VOCABULARIES & model.keys() else ""


def data_problems(model: "Model", data: "Data", sequence_length: int) -> list[str]:
    """Why this data cannot train the model of `init_from` or `hf_config`, each as `section.key: sentence`."""
    if model.config_file is None:
        return []
    key = "data.corpora" if data.corpora else "data.path"
    found = [
        located(key, text) for corpus in data.sources if (text := _corpus_problem(model, corpus.path, data))
    ]
    longest = read_object(model.config_file).get("max_position_embeddings")
    if longest and sequence_length > longest:
        problem = Message("models.sequence_too_long", length=sequence_length, longest=longest)
        found.append(located("batch.sequence_length", problem))
    return found


def _corpus_problem(model: "Model", path: str, data: "Data") -> str:
    tokenizer = data_tokenizer(path, data)
    if tokenizer is None:
        return ""
    folder = model.init_from
    try:
        how = mismatch(tokenizer, model_tokenizer(Path(folder))) if folder else ""
    except (OSError, ValueError) as error:
        return Message("models.tokenizer_unreadable", data=path, model=folder, why=plainly(error))
    if how:
        return Message("models.tokenizer_mismatch", path=path, how=how, model=folder)
    used = int(tokenizer.index["tokenizer"]["vocab_size"])
    if used > model.vocab_size:
        return Message("models.vocabulary_too_large", path=path, used=used, rows=model.vocab_size)
    return ""


def unverified(model: "Model", data: "Data") -> Iterator[str]:
    """The folders whose tokenizer `data_problems` would need for its comparison and cannot read."""
    if not model.init_from:
        return
    if not _JSON_VOCABULARIES & model_tokenizer(Path(model.init_from)).keys():
        yield model.init_from
        return
    for corpus in data.sources:
        tokenizer = data_tokenizer(corpus.path, data)
        if tokenizer is None or not _JSON_VOCABULARIES & tokenizer.files.keys():
            yield corpus.path
