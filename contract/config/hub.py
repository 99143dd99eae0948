"""Model names on the Hugging Face hub, resolved to folders in its local cache.

The folder is the snapshot of one commit. A run stores that path, so every restart reads the same revision and compute
nodes need no network.
"""

import os
import re
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path

from contract.messages import Message
from contract.models.folder import (
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_FILES,
    WEIGHT_FORMATS,
    shard_names,
    weights_problem,
)

_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}(@\w[\w./-]{0,95})?", re.ASCII)
_SNAPSHOT = re.compile(r"(?P<cache>.*)/models--(?P<repository>[^/]+)/snapshots/[0-9a-f]{40}")
_SMALL_FILES = (
    CONFIG,
    GENERATION_CONFIG,
    *TOKENIZER_FILES,
    *(f"{name}.index.json" for name in WEIGHT_FORMATS),
)


class HubError(ValueError):
    """A model cannot be found or downloaded; the message says what to do."""


def is_name(text: str, bases: Sequence[Path] = (Path(),)) -> bool:
    """Whether this is a hub name (`owner/model` or `owner/model@revision`) and not a path below one of `bases`."""
    if not _NAME.fullmatch(text) or text.endswith(".json"):
        return False
    return not any(os.path.lexists(base / text) for base in bases)


def resolve(name: str, *, weights: bool) -> Path:
    """The local folder for a folder or a hub name. Without `weights`, only configuration and tokenizer are fetched.

    Raises:
        HubError: there is no such folder, and the hub or its cache cannot supply the model.
    """
    if is_name(name):
        repository, _, revision = name.partition("@")
        folder = _snapshot(repository, revision or "main")
    else:
        folder = Path(os.path.expanduser(name)).absolute()  # noqa: PTH111 - Path's raises for an unknown user
        if not os.path.isdir(folder):  # noqa: PTH112 - Path's raises for an overlong name
            raise HubError(Message("models.invalid_name", name=name))
    if weights:
        fetch_weights(folder)
    return folder


def cache_of(folder: Path) -> Path | None:
    """The hub cache that this folder is a snapshot in, if any. A snapshot's files are links into the cache."""
    found = _SNAPSHOT.fullmatch(str(folder))
    return Path(found["cache"]) if found else None


def fetch_weights(folder: Path) -> None:
    """Download the weights that a snapshot lacks, from its own commit and in one format. Other folders are left alone.

    Raises:
        HubError: the download failed, or the repository has no weights.
    """
    found = _SNAPSHOT.fullmatch(str(folder))
    if not found or not weights_problem(folder):
        return
    repository = found["repository"].replace("--", "/")
    for weight_format in WEIGHT_FORMATS:
        try:
            names = [*_SMALL_FILES, *shard_names(folder, weight_format)]
            _download(repository, folder.name, names, cache=found["cache"], progress=True)
        except Exception as error:  # the client's transports share no base class for their errors
            raise HubError(Message("models.download_failed", name=repository, why=_advice(error))) from error
        if not weights_problem(folder):
            return
    raise HubError(weights_problem(folder))


def _snapshot(repository: str, revision: str) -> Path:
    import huggingface_hub as client  # noqa: PLC0415 - slow, and most commands need no hub

    try:
        # The download's own first request has no timeout, and a firewall may drop packets silently.
        client.HfApi().model_info(repository, revision=revision, timeout=client.constants.HF_HUB_ETAG_TIMEOUT)
        return _download(repository, revision, _SMALL_FILES, cache=None, progress=False)
    except Exception as error:  # as in fetch_weights
        cached = None
        with suppress(OSError, ValueError):
            cached = client.try_to_load_from_cache(repository, CONFIG, revision=revision)
        if isinstance(cached, str):
            return Path(cached).parent
        raise HubError(Message("models.fetch_failed", name=repository, why=_advice(error))) from error


def _download(
    repository: str, revision: str, names: Sequence[str], *, cache: str | None, progress: bool
) -> Path:
    from huggingface_hub import snapshot_download  # noqa: PLC0415
    from huggingface_hub.utils.tqdm import disable_progress_bars  # noqa: PLC0415

    with nullcontext() if progress else disable_progress_bars():
        return Path(
            snapshot_download(repository, revision=revision, allow_patterns=list(names), cache_dir=cache)
        )


def _advice(error: Exception) -> str:
    """The cause and its remedy. The client's own text is left out: its URLs can hold credentials."""
    from huggingface_hub import is_offline_mode  # noqa: PLC0415
    from huggingface_hub.errors import HFValidationError  # noqa: PLC0415

    responses = (getattr(cause, "response", None) for cause in (error, error.__cause__))
    status = next((response.status_code for response in responses if response is not None), 0)
    if status in {401, 403, 404} or isinstance(error, HFValidationError):
        return Message("models.hub_denied")
    if isinstance(error, OSError) and error.strerror:
        return Message("models.hub_cache", why=error.strerror)
    if is_offline_mode():
        return Message("models.hub_offline")
    return Message("models.hub_unreachable", why=type(error.__cause__ or error).__name__)
