"""Model names on the Hugging Face hub or ModelScope, resolved to folders in the local cache.

The folder is the snapshot of one commit. A run stores that path, so every restart reads the same revision and compute
nodes need no network.
"""

import os
import re
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from ciuic.config.models.folder import (
    CONFIG,
    GENERATION_CONFIG,
    TOKENIZER_FILES,
    WEIGHT_FORMATS,
    shard_names,
    weights_problem,
)
from ciuic.messages import Message

_MODELSCOPE = "modelscope:"
_NO_XET = "HF_HUB_DISABLE_XET"
_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}(@\w[\w./-]{0,95})?", re.ASCII)
_SNAPSHOT = re.compile(r"(?P<cache>.*)/models--(?P<repository>[^/]+)/snapshots/[0-9a-f]{40}")
_SETTINGS_FILES = (CONFIG, GENERATION_CONFIG, *TOKENIZER_FILES)
_SMALL_FILES = (*_SETTINGS_FILES, *(f"{name}.index.json" for name in WEIGHT_FORMATS))


class HubError(ValueError):
    """A model cannot be found or downloaded; the message says what to do."""


def is_name(text: str, bases: Sequence[Path] = (Path(),)) -> bool:
    """Whether this is a hub name (`[modelscope:]owner/model[@revision]`) and not a path below one of `bases`."""
    if text.startswith(_MODELSCOPE):
        return True
    if not _NAME.fullmatch(text) or text.endswith(".json"):
        return False
    return not any(os.path.lexists(base / text) for base in bases)


def resolve(name: str, *, weights: bool) -> Path:
    """The local folder for a folder or a hub name. Without `weights`, only configuration and tokenizer are fetched.

    Raises:
        HubError: there is no such folder, and the hub or its cache cannot supply the model.
    """
    if name.startswith(_MODELSCOPE):
        folder = _modelscope_snapshot(name)
    elif is_name(name):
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
    from ciuic.config import modelscope as _modelscope  # noqa: PLC0415

    repository = found["repository"].replace("--", "/")
    modelscope = (folder / _modelscope.LISTING).exists()
    for weight_format in WEIGHT_FORMATS:
        try:
            names = [*_SMALL_FILES, *shard_names(folder, weight_format)]
            if modelscope:
                _modelscope.download(folder, names, progress=True)
            else:
                _check_hub(repository, folder.name)
                _download(repository, folder.name, names, cache=found["cache"], progress=True)
        except Exception as error:  # the client's transports share no base class for their errors
            why = _advice(error, modelscope=modelscope)
            raise HubError(Message("models.download_failed", name=repository, why=why)) from error
        if not weights_problem(folder):
            return
    raise HubError(weights_problem(folder))


def _modelscope_snapshot(name: str) -> Path:
    from ciuic.config import modelscope as _modelscope  # noqa: PLC0415

    if not (found := _NAME.fullmatch(name.removeprefix(_MODELSCOPE).lstrip("/"))):
        raise HubError(Message("models.invalid_name", name=name))
    repository, _, revision = found[0].partition("@")
    try:
        return _modelscope.snapshot(repository, revision or "master", _SMALL_FILES)
    except Exception as error:  # also an answer of another form, such as a proxy's login page
        raise HubError(
            Message("models.fetch_failed", name=name, why=_advice(error, modelscope=True))
        ) from error


def _snapshot(repository: str, revision: str) -> Path:
    """Only a hub that does not answer is replaced by the cache. Part of a tokenizer would give other tokens."""
    from huggingface_hub import snapshot_download  # noqa: PLC0415 - slow, and most commands need no hub

    try:
        try:
            _check_hub(repository, revision)
        except Exception:  # as in fetch_weights
            with suppress(OSError, ValueError):  # not in the cache, or only in part
                cached = partial(snapshot_download, repository, revision=revision, local_files_only=True)
                return Path(cached(allow_patterns=list(_SETTINGS_FILES)))
            raise
        return _download(repository, revision, _SMALL_FILES, cache=None, progress=False)
    except Exception as error:
        raise HubError(Message("models.fetch_failed", name=repository, why=_advice(error))) from error


def _check_hub(repository: str, revision: str) -> None:
    """A download's own first request has no timeout, and a firewall may drop packets silently."""
    from huggingface_hub import HfApi, constants  # noqa: PLC0415

    if constants.HF_HUB_OFFLINE:  # older clients would send the request anyway
        raise ConnectionError
    HfApi().model_info(repository, revision=revision, timeout=constants.HF_HUB_ETAG_TIMEOUT)


def _download(
    repository: str, revision: str, names: Sequence[str], *, cache: str | None, progress: bool
) -> Path:
    from huggingface_hub import constants, snapshot_download  # noqa: PLC0415
    from huggingface_hub.utils.tqdm import (  # noqa: PLC0415
        are_progress_bars_disabled,
        disable_progress_bars,
        enable_progress_bars,
    )

    fetch = partial(
        snapshot_download, repository, revision=revision, allow_patterns=list(names), cache_dir=cache
    )
    with ExitStack() as stack:
        if not progress and not are_progress_bars_disabled():
            disable_progress_bars()
            stack.callback(enable_progress_bars)
        # Xet downloads bypass a mirror, and the client never falls back to plain HTTP.
        if constants.ENDPOINT == "https://huggingface.co" or _NO_XET in os.environ:
            with suppress(Exception):
                return Path(fetch())
        for settings in (os.environ, vars(constants)):  # which of them counts depends on the client's version
            if _NO_XET in settings:
                stack.callback(settings.update, {_NO_XET: settings[_NO_XET]})
            else:
                stack.callback(settings.pop, _NO_XET)
            settings[_NO_XET] = "1"
        return Path(fetch())


def _advice(error: Exception, *, modelscope: bool = False) -> str:
    """The cause and its remedy. The client's own text is left out: its URLs can hold credentials."""
    from huggingface_hub import constants, utils  # noqa: PLC0415

    from ciuic.config.modelscope import ChecksumError  # noqa: PLC0415

    responses = (getattr(cause, "response", None) for cause in (error, error.__cause__))
    status = next((response.status_code for response in responses if response is not None), 0)
    if status in {401, 403, 404} or isinstance(error, utils.HFValidationError):  # type: ignore[attr-defined]
        return Message("models.modelscope_denied" if modelscope else "models.hub_denied")
    if isinstance(error, ChecksumError):
        return Message("models.download_corrupt", name=str(error))
    if isinstance(error, OSError) and isinstance(error.errno, int) and error.strerror:
        return Message("models.hub_cache", why=error.strerror)
    if constants.HF_HUB_OFFLINE:
        return Message("models.hub_offline")
    why = type(error.__cause__ or error).__name__
    return Message("models.modelscope_unreachable" if modelscope else "models.hub_unreachable", why=why)
