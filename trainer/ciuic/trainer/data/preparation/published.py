"""Published tokenizers.

transformers loads and saves one once, so that the token ids are the ones it produces at inference. Everything after
that works from the saved files, which are also stored beside the shards.
"""

import gc
import json
import os
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ciuic.config import hub
from ciuic.config.models.folder import TOKENIZER_FILES
from ciuic.config.sections.data import INDEX, TOKENIZER
from ciuic.messages import Message
from ciuic.trainer.data.ingest.charsets import TextDecoder
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.preparation.settings import Options
from ciuic.trainer.data.preparation.workers import child
from ciuic.trainer.data.tokenizer import LibraryTokenizer

SETTINGS = "tokenizer_config.json"
TEMPLATE = "chat_template.jinja"
TOOL_TEMPLATE = "additional_chat_templates/tool_use.jinja"
_USUAL_EOS = ("<｜end▁of▁sentence｜>", "<|endoftext|>", "<|end_of_text|>", "<eos>", "</s>", "<|end|>")


class PublishedTokenizer(LibraryTokenizer):
    """`files` are in Hugging Face format; `prefix` is what the tokenizer puts before a text, usually BOS or nothing."""

    kind = "huggingface"

    def __init__(self, files: Mapping[str, bytes]) -> None:
        super().__init__(files[TOKENIZER].decode())
        self.files = files
        self.special_tokens: dict[str, str] = {
            name: value["content"] if isinstance(value, dict) else value
            for name, value in json.loads(files[SETTINGS]).items()
            if name.endswith("_token") and isinstance(value, str | dict)
        }
        vocabulary = self.library.get_vocab()
        self.end: int = vocabulary[self.special_tokens["eos_token"]]
        self.vocab_size: int = max(vocabulary.values()) + 1
        # Byte-level tokenizers know every character, and name one of their other special tokens here.
        unknown = self.special_tokens.get("unk_token", "")
        self.unknown: int | None = vocabulary.get(unknown) if "unk" in unknown.lower() else None
        self.library.no_truncation()
        self.library.no_padding()
        probe = self.library.encode("a")
        self.prefix: list[int] = probe.ids[: [*probe.special_tokens_mask, 0].index(0)]
        self.library.post_processor = None  # it would trim white space from the offsets


def load_published(options: Options) -> PublishedTokenizer:
    files = _files(options.tokenizer, options.eos_token)
    if options.chat_template:
        files.pop(TOOL_TEMPLATE, None)
        files[TEMPLATE] = _template(options.chat_template)
    return PublishedTokenizer(files)


def _template(name: str) -> bytes:
    path = Path(name)
    if path.is_file() and path.suffix != ".json":
        with path.open("rb") as file:
            return "".join(TextDecoder(file, name)).encode()
    if path.name == "chat_template.json" and path.is_file():
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            return bytes(json.loads(path.read_bytes())["chat_template"].encode())
    elif template := _files(name, "").get(TEMPLATE):
        return template
    raise PrepareError(Message("prepare.no_template", name=name))


def _files(name: str, eos_token: str) -> dict[str, bytes]:
    convert = partial(_convert, eos_token=eos_token)
    if "torch" in sys.modules or "transformers" in sys.modules:
        return _find_and_convert(name, eos_token, convert)
    # Importing transformers is most of the start-up, so it overlaps with the requests to the hub.
    with child(convert, _import_transformers if hub.is_name(name) else _hide_torch) as in_child:
        return _find_and_convert(name, eos_token, in_child)


def _find_and_convert(
    name: str, eos_token: str, convert: Callable[[Path], dict[str, bytes]]
) -> dict[str, bytes]:
    try:
        path = Path(name) if Path(name).is_file() else hub.resolve(name, weights=False)
    except hub.HubError as error:
        raise PrepareError(str(error)) from error
    if path.name in TOKENIZER_FILES and path.with_name(SETTINGS).is_file():
        path = path.parent
    if (path / INDEX).is_file() and (path / SETTINGS).is_file() and not eos_token:
        return _read_saved(path)  # unchanged, so that both corpora can be mixed
    if path.is_dir() and not any((path / file).is_file() for file in TOKENIZER_FILES):
        raise PrepareError(Message("prepare.no_tokenizer", name=name))
    if _needs_sentencepiece(path):
        raise PrepareError(Message("prepare.sentencepiece", name=name))
    return convert(path)


def _needs_sentencepiece(path: Path) -> bool:
    """Without the library, transformers takes such a model for a tiktoken file and advises the wrong package."""
    models = [file for file in path.glob("*.model") if "tiktoken" not in file.name]
    return bool(models) and not (path / TOKENIZER).is_file() and not find_spec("sentencepiece")


def _hide_torch() -> None:
    """AutoTokenizer imports torch if it can, which costs seconds and 250 MB. Hiding it is final for the process."""
    gc.disable()
    os.environ["TRANSFORMERS_NO_ADVISORY_WARNINGS"] = "1"
    sys.modules["torch"] = None  # type: ignore[assignment]


def _import_transformers() -> None:
    _hide_torch()
    from transformers import AutoTokenizer  # noqa: F401


def _convert(path: Path, eos_token: str) -> dict[str, bytes]:
    try:
        tokenizer = _load(path)
        vocabulary = tokenizer.backend_tokenizer.get_vocab()
    except Exception as error:  # the tokenizers library raises plain Exception
        raise PrepareError(Message("prepare.tokenizer_unloadable", path=path, why=error)) from None
    if len(vocabulary) <= len(
        tokenizer.all_special_tokens
    ):  # transformers builds one from the settings alone
        raise PrepareError(Message("prepare.no_tokenizer", name=path))
    usual = (token for token in _USUAL_EOS if token in tokenizer.get_added_vocab())
    eos_token = eos_token or tokenizer.eos_token or next(usual, "")
    if eos_token not in vocabulary:
        raise PrepareError(Message("prepare.eos_unknown", path=path))
    tokenizer.eos_token = eos_token
    for key in ("tokenizer_file", "auto_map"):  # they point to files that are not copied
        tokenizer.init_kwargs.pop(key, None)
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        return _read_saved(Path(folder))


def _load(path: Path) -> Any:
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    if path.is_file():
        return PreTrainedTokenizerFast(tokenizer_file=str(path))
    try:
        return AutoTokenizer.from_pretrained(path, trust_remote_code=False)
    except Exception:  # custom code or an unknown config.json; tokenizer.json is complete without either
        if not (path / TOKENIZER).is_file():
            raise
        return PreTrainedTokenizerFast.from_pretrained(path)


def _read_saved(folder: Path) -> dict[str, bytes]:
    names = (TOKENIZER, SETTINGS, TEMPLATE, TOOL_TEMPLATE)
    return {name: (folder / name).read_bytes() for name in names if (folder / name).is_file()}
