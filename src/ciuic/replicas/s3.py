"""Replicas in object storage, with one object per chunk so that each upload is atomic.

A shard of several pieces becomes `NAME.piece-00000`, `.piece-00001` …: `cat` of them in order is the shard. Each is
one signed PUT, which the server checks against the signature's SHA-256 and we against the MD5 that it answers.
With SSE-KMS or SSE-C that answer is no MD5. Once reading an object back has shown this, the server is given the MD5
to verify, and keeps it as metadata for a resumed upload.
"""

import hashlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ciuic.config.sections.copies import Mirror
from ciuic.formats.checkpoints.manifest import NAME, Shard
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.messages import Message
from ciuic.replicas.bucket import Bucket
from ciuic.replicas.store import Environment, Piece, StoreError, Trouble, pieces

_MD5 = re.compile(r'"?([0-9a-f]{32})"?\Z')
_RECORDED = "ciuic-md5"


@dataclass(frozen=True, kw_only=True)
class S3Held:
    """Objects below one checkpoint: key → (size, MD5, or "" where the server does not tell)."""

    base: str
    objects: Mapping[str, tuple[int, str]]
    recorded_md5: Callable[[str], str] = field(default=lambda _: "", compare=False, repr=False)

    def has(self, piece: Piece, data: bytes) -> bool:
        key = self.base + key_of(piece)
        size, md5 = self.objects.get(key, (-1, ""))
        return size == len(data) and (md5 in {"", ours := _md5(data)} or self.recorded_md5(key) == ours)

    def flaws(self, shards: Sequence[Shard]) -> str:
        for piece in (piece for shard in shards for piece in pieces(shard)):
            size, _ = self.objects.get(self.base + key_of(piece), (-1, ""))
            if size != piece.size:
                return (
                    Message("manifest.shard_missing", path=key_of(piece))
                    if size < 0
                    else Message("storage.piece_size", piece=key_of(piece), size=size)
                )
        return ""


def key_of(piece: Piece) -> str:
    return piece.shard.path if piece.alone else f"{piece.shard.path}.piece-{piece.number:05d}"


class S3Store:
    """The replicas of one run below `s3://bucket/prefix/run_id/`. Each object is written in one request."""

    workers = 4

    def __init__(
        self, bucket: str, prefix: str, run_id: str, settings: Mirror, environment: Environment
    ) -> None:
        self._base = f"{prefix}/{run_id}/" if prefix else f"{run_id}/"
        self.where = f"s3://{bucket}/{self._base}"
        self._bucket = Bucket(bucket, self.where, settings, environment)
        self._opaque_etags = False
        self._library, self._client, self._told = (
            self._bucket.library,
            self._bucket.client,
            self._bucket.told,
        )

    def names(self) -> list[str]:
        with self._told():
            found = self._library.list_with_delimiter(self._client, self._base)["common_prefixes"]
            # Some services go on listing a folder whose last object was removed.
            filled = [path.rstrip("/") for path in found if self._first_page(path)]
        return [name for path in filled if parse_checkpoint_name(name := path.rpartition("/")[2])]

    def _runs(self) -> list[str]:
        with self._told():
            found = self._library.list_with_delimiter(
                self._client, self._base[:-1].rpartition("/")[0] or None
            )
        return [path.rstrip("/").rpartition("/")[2] for path in found["common_prefixes"]]

    def manifest(self, name: str) -> bytes | None:
        return self._bucket.get(f"{self._base}{name}/{NAME}")

    def held(self, name: str) -> S3Held:
        base = f"{self._base}{name}/"
        found = {}
        with self._told():
            for page in self._client.list(base):
                for item in page:
                    found[item["path"]] = (item["size"], _md5_in(item["e_tag"]))
        return S3Held(base=base, objects=found, recorded_md5=self._recorded_md5)

    def write(self, name: str, piece: Piece, data: bytes) -> None:
        self._put(f"{self._base}{name}/{key_of(piece)}", data)

    def read(self, name: str, piece: Piece) -> bytes:
        key = f"{self._base}{name}/{key_of(piece)}"
        data = self._bucket.get(key)
        if data is None:
            raise StoreError(Trouble.MISSING, Message("manifest.shard_missing", path=key))
        return data

    def publish(self, name: str, manifest: bytes) -> None:
        self._put(f"{self._base}{name}/{NAME}", manifest)

    def retire(self, name: str) -> None:
        with self._told():
            self._client.delete([f"{self._base}{name}/{NAME}"])

    def clear(self, name: str) -> None:
        keys = list(self.held(name).objects)
        with self._told():
            self._client.delete(keys)

    def _first_page(self, path: str) -> list[Any]:
        return next(iter(self._client.list(path.rstrip("/") + "/", chunk_size=1)), [])

    def _recorded_md5(self, key: str) -> str:
        with self._told():
            return str(self._client.get(key, options={"head": True}).attributes.get(_RECORDED, ""))

    def _put(self, key: str, data: bytes) -> None:
        md5 = _md5(data)
        with self._told():
            if self._opaque_etags:
                client = self._bucket.verifying_client(md5)
                self._library.put(client, key, data, use_multipart=False, attributes={_RECORDED: md5})
                return
            answer = self._library.put(self._client, key, data, use_multipart=False)
        if _md5_in(answer["e_tag"]) not in {"", md5}:
            if self._bucket.get(key) != data:
                raise StoreError(Trouble.CORRUPT, Message("storage.upload_corrupt", key=key))
            self._opaque_etags = True


def _md5_in(etag: str | None) -> str:
    """Empty if it has another form. OSS answers in upper case."""
    found = _MD5.match((etag or "").lower())
    return found[1] if found else ""


def _md5(data: bytes) -> str:
    return hashlib.md5(data, usedforsecurity=False).hexdigest()
