"""Downloads from ModelScope into a cache with the layout of the Hugging Face hub's.

A snapshot is named after the checksums of its files, so a branch that moves never changes one that a run uses.
"""

import hashlib
import json
import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import requests
from huggingface_hub import constants
from huggingface_hub.utils.tqdm import tqdm

from ciuic.config.models.folder import read_object
from ciuic.system import files

LISTING = ".modelscope.json"
_FILE_NAME = re.compile(r"\w[\w.-]*")
_TRIES = 4


class ChecksumError(Exception):
    """The named file differs from the repository's listing."""


def snapshot(repository: str, revision: str, names: Sequence[str]) -> Path:
    """The folder of this revision with these files; the cached one if the server cannot be used."""
    cache = Path(constants.HF_HUB_CACHE, "modelscope", f"models--{repository.replace('/', '--')}").absolute()
    reference = cache / "refs" / quote(revision, safe="")
    try:
        entries = _get(f"{repository}/repo/files", Revision=revision, Recursive="True").json()["Data"][
            "Files"
        ]
        listed = {
            entry["Path"]: {key: entry.get(key) for key in ("Size", "Sha256", "Revision")}
            for entry in entries
            if entry.get("Type") != "tree" and _FILE_NAME.fullmatch(entry["Path"])
        }
        listing = {"repository": repository, "revision": revision, "files": listed}
        folder = cache / "snapshots" / _digest(listing)
        for directory in (folder, reference.parent, cache / "blobs"):
            directory.mkdir(parents=True, exist_ok=True)
        files.replace_file(folder / LISTING, json.dumps(listing).encode())
        download(folder, names, progress=False)
        files.replace_file(reference, folder.name.encode())
    except Exception as error:
        if isinstance(error, ChecksumError) or not reference.exists():
            raise
    return cache / "snapshots" / reference.read_text()


def download(folder: Path, names: Sequence[str], *, progress: bool) -> None:
    """Add those of these files that the snapshot lists and lacks."""
    listing = read_object(folder / LISTING)
    for name in names:
        if name not in listing["files"] or (folder / name).exists():
            continue
        blob = folder.parents[1] / "blobs" / _digest([name, listing["files"][name]])
        lock = files.FileLock(blob.with_suffix(".lock"))
        while not lock.acquire():
            time.sleep(0.2)
        try:
            for _ in range(_TRIES - 1):
                with suppress(requests.RequestException, ChecksumError):
                    _fetch(listing, name, blob, progress=progress)
            _fetch(listing, name, blob, progress=progress)
        finally:
            lock.release()
        with suppress(FileExistsError):
            (folder / name).symlink_to(f"../../blobs/{blob.name}")


def _fetch(listing: dict[str, Any], name: str, blob: Path, *, progress: bool) -> None:
    """Start or resume one download, unless it is complete. The listing may lack a size or a checksum."""
    if blob.exists():
        return
    size, expected = listing["files"][name]["Size"], listing["files"][name]["Sha256"]
    partial = blob.with_suffix(".incomplete")
    with partial.open("a+b") as file:
        start = file.tell() if file.tell() < (size or 0) else 0
        with _get(
            f"{listing['repository']}/repo", start, Revision=listing["revision"], FilePath=name
        ) as reply:
            start = file.truncate(start if reply.status_code == 206 else 0)
            with tqdm(  # type: ignore[no-untyped-call]
                desc=name, initial=start, total=size, unit="B", unit_scale=True, disable=not progress
            ) as bar:
                for chunk in reply.iter_content(1 << 20):
                    bar.update(file.write(chunk))
        file.seek(0)
        actual = hashlib.file_digest(file, "sha256").hexdigest()
        if (expected and actual != expected) or (size and file.tell() != size):
            partial.unlink()
            raise ChecksumError(name)
        os.fsync(file.fileno())
    partial.replace(blob)


def _get(path: str, start: int = 0, **query: str) -> requests.Response:
    if constants.HF_HUB_OFFLINE:
        raise ConnectionError
    endpoint = os.environ.get("MODELSCOPE_ENDPOINT", "").rstrip("/") or "modelscope.cn"
    url = f"{'' if '://' in endpoint else 'https://'}{endpoint}/api/v1/models/{path}"
    headers = {"Range": f"bytes={start}-"} if start else {}
    cookies = requests.cookies.RequestsCookieJar()
    if token := os.environ.get("MODELSCOPE_API_TOKEN"):  # older routes read the cookie, newer ones the header
        headers["Authorization"] = f"Bearer {token}"
        cookies.set("m_session_id", token, domain=urlsplit(url).hostname)
    reply = requests.get(url, query, headers=headers, cookies=cookies, stream=True, timeout=(10, 60))
    if not reply.ok:
        reply.close()
        reply.raise_for_status()
    return reply


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:40]
