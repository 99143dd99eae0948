"""The files of a model folder in Hugging Face format."""

import json
from pathlib import Path
from typing import Any

from ciuic.messages import Message
from ciuic.system.errors import plainly

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "tokenizer.model",
    "tiktoken.model",
    "vocab.json",
    "merges.txt",
)
# In transformers' order of preference. Each is a single file, or shards that NAME.index.json lists.
WEIGHT_FORMATS = ("model.safetensors", "pytorch_model.bin")
_LFS_POINTER = b"version https://git-lfs"


def read_object(path: Path) -> dict[str, Any]:
    """The JSON object in a file, in UTF-8, -16 or -32, with or without a byte order mark.

    Raises:
        OSError: the file cannot be read.
        ValueError: it holds no JSON object.
    """
    try:
        found = json.loads(path.read_bytes())
    except RecursionError:
        found = None
    if not isinstance(found, dict):
        raise ValueError(Message("models.not_object"))  # noqa: TRY004 - the content is wrong, not an argument
    return found


def shard_names(folder: Path, weight_format: str) -> list[str]:
    """The files that make up the weights in this format, whether they exist or not.

    Raises:
        OSError, ValueError: the index cannot be read.
    """
    index = folder / f"{weight_format}.index.json"
    if (folder / weight_format).exists() or not index.exists():
        return [weight_format]
    listed = read_object(index).get("weight_map")
    if not isinstance(listed, dict) or not listed:
        raise ValueError(Message("models.empty_index", name=index.name))
    return sorted({str(name) for name in listed.values()})


def weight_files(folder: Path) -> list[Path]:
    """The weight files to load: a complete set if there is one, else an incomplete one, else none.

    Raises:
        OSError, ValueError: an index cannot be read.
    """
    sets = [[folder / name for name in shard_names(folder, form)] for form in WEIGHT_FORMATS]
    for present in (all, any):
        for paths in sets:
            if present(path.exists() for path in paths):
                return _unlisted(folder, paths) + paths
    return sorted(folder.glob("*.safetensors")) or sorted(folder.glob("pytorch_model*.bin"))


def _unlisted(folder: Path, paths: list[Path]) -> list[Path]:
    """Further safetensors files, such as a separate MTP layer. They load first, so the listed files take precedence."""
    return sorted(set(folder.glob("*.safetensors")) - set(paths)) if paths[0].suffix == ".safetensors" else []


def weights_problem(folder: Path) -> str:
    """Why the weights in this folder cannot be loaded, "" if the files are all there."""
    try:
        paths = weight_files(folder)
        for path in paths:
            if not path.exists():
                return Message("models.weights_missing", path=path)
            with path.open("rb") as file:
                if file.read(len(_LFS_POINTER)) == _LFS_POINTER:
                    return Message("models.lfs_pointer", path=path)
    except (OSError, ValueError) as error:
        return Message("models.unreadable", path=folder, why=plainly(error))
    return "" if paths else Message("models.no_weights", path=folder)
