"""What an exported model needs besides its weights: the tokenizer it was trained with, and its generation settings."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ciuic.config import ConfigError, read_resolved
from ciuic.config.models.compatibility import (
    DataTokenizer,
    data_tokenizer,
    mismatch,
    model_tokenizer,
    read_data_tokenizer,
)
from ciuic.config.models.folder import GENERATION_CONFIG
from ciuic.config.models.vocabulary import read_vocabulary
from ciuic.config.sections.data import INDEX, TOKENIZER, Data, holds_conversations
from ciuic.formats.layout import RunDir
from ciuic.system import files

_SETTINGS = "tokenizer_config.json"
_KEPT = "data-tokenizer"  # below the run's start/ folder
_SPECIAL = ("bos_token", "eos_token", "pad_token")


@dataclass(frozen=True, kw_only=True)
class InferenceFiles:
    """The content of files by name, and the token ids that config.json must have."""

    files: Mapping[str, bytes]
    token_ids: Mapping[str, Any]


def keep_data_tokenizer(run: RunDir, data: Data) -> None:
    """Copy the data's tokenizer into the run: by the time of an export the data may be gone or prepared anew."""
    found = _tokenizer_of(data)
    if found is None:
        return
    folder = run.start / _KEPT
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in found.files.items():
        files.create_file(folder / name, content)
    # Written last: it marks the copy as complete.
    files.create_json(folder / INDEX, {key: value for key, value in found.index.items() if key != "splits"})


def inference_files(run: RunDir, settings: Mapping[str, Any]) -> InferenceFiles:
    """The files for an export of this run, whose config.json has these `settings`.

    The starting model's own tokenizer files are preferred, because more tools read them. The data's replace them if
    they differ in tokens or chat format.

    Raises:
        OSError, ValueError: a file cannot be read.
    """
    chosen, data = model_tokenizer(run.start), _trained_with(run)
    generation = json.loads(files.read_bytes(run.start / GENERATION_CONFIG) or b"{}")
    token_ids: dict[str, Any] = {}
    if data and (mismatch(data, chosen) or (TOKENIZER in data.files and not read_vocabulary(chosen))):
        chosen = _loadable(data)
        token_ids = _special_ids(chosen) | {"eos_token_id": data.index["tokenizer"]["end"]}
    elif data and _extends(data, chosen):
        chosen = _loadable(data)
    if not chosen and not generation:
        return InferenceFiles(files={}, token_ids=token_ids)
    generation = {f"{name}_id": settings.get(f"{name}_id") for name in _SPECIAL} | generation | token_ids
    generation.pop("_from_model_config", None)  # would let config.json override the stop tokens
    if data and TOKENIZER in data.files:
        generation["eos_token_id"] = _stop_tokens(generation["eos_token_id"], data)
    chosen[GENERATION_CONFIG] = _encoded(generation)
    return InferenceFiles(files=chosen, token_ids=token_ids)


def _trained_with(run: RunDir) -> DataTokenizer | None:
    """The run's copy of the data's tokenizer. Without one the data is read, if it still exists."""
    try:
        return data_tokenizer(str(run.start / _KEPT), Data()) or _tokenizer_of(read_resolved(run.config).data)
    except (OSError, ConfigError):
        if model_tokenizer(run.start):  # the starting model's is enough for an export
            return None
        raise


def _tokenizer_of(data: Data) -> DataTokenizer | None:
    """Of several corpora, the first with conversations counts: it has the chat template."""
    found = []
    for corpus in data.sources:
        with suppress(FileNotFoundError):
            found.append(read_data_tokenizer(corpus.path, data))
    return max(found, key=lambda tokenizer: holds_conversations(tokenizer.index), default=None)


def _extends(data: DataTokenizer, model: Mapping[str, bytes]) -> bool:
    """Whether training used tokens or a chat format that the model's files lack."""
    ours, theirs = read_vocabulary(data.files), read_vocabulary(model)
    if not ours or not theirs:
        return False
    other_format = holds_conversations(data.index) and _chat_format(data.files) != _chat_format(model)
    return other_format or bool(ours.tokens.keys() - theirs.tokens.keys())


def _chat_format(tokenizer: Mapping[str, bytes]) -> tuple[object, ...]:
    """The chat template and the special tokens that it can refer to."""
    inline = json.loads(tokenizer.get(_SETTINGS, b"{}")).get("chat_template")
    return tokenizer.get("chat_template.jinja", b"").decode() or inline, _special_tokens(tokenizer)


def _special_tokens(tokenizer: Mapping[str, bytes]) -> dict[str, Any]:
    settings = json.loads(tokenizer.get(_SETTINGS, b"{}"))
    given = {name: settings.get(name) for name in _SPECIAL}
    return {name: token.get("content") if isinstance(token, dict) else token for name, token in given.items()}


def _special_ids(tokenizer: Mapping[str, bytes]) -> dict[str, int | None]:
    vocabulary = read_vocabulary(tokenizer)
    ids = {token: number for number, token in vocabulary.tokens.items()} if vocabulary else {}
    return {f"{name}_id": ids.get(token) for name, token in _special_tokens(tokenizer).items()}


def _loadable(data: DataTokenizer) -> dict[str, bytes]:
    """The data's files. A built-in BPE has only tokenizer.json, and AutoTokenizer needs settings too."""
    found = dict(data.files)
    if _SETTINGS not in found and (vocabulary := read_vocabulary(found)):
        end = vocabulary.tokens[data.index["tokenizer"]["end"]]
        found[_SETTINGS] = _encoded({"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": end})
    return found


def _stop_tokens(published: int | list[int] | None, data: DataTokenizer) -> int | list[int]:
    """The model's stop tokens, and those that ended documents and answers in training."""
    trained = [data.index["tokenizer"].get(key) for key in ("end", "end_of_turn")]
    every = [*(published if isinstance(published, list) else [published]), *trained]
    stops = [int(number) for number in dict.fromkeys(every) if number is not None]
    return stops[0] if len(stops) == 1 else stops


def _encoded(value: Mapping[str, Any]) -> bytes:
    return json.dumps(value, indent=1).encode() + b"\n"
