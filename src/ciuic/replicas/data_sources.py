"""Where a prepared data set lies: a directory, or a place in object storage (`s3://bucket/prefix`)."""

import os
import threading
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import Protocol

from ciuic.config.sections.copies import Service
from ciuic.config.sections.data import INDEX, bucket_of, data_problem, index_problem
from ciuic.formats.data.staged import read_exactly
from ciuic.messages import Message
from ciuic.replicas.bucket import Bucket
from ciuic.replicas.store import StoreError
from ciuic.system.errors import located

_OPEN = 128  # files kept open: opening one again costs a round trip on a network file system


class Source(Protocol):
    """A data set's files, all in one place. Everything raises OSError and nothing else; several threads may read."""

    @property
    def where(self) -> str:
        """The place for people: no credential is in it."""

    def problem(self) -> str:
        """Why it cannot be trained from, "" when it can. Cheap."""

    def whole(self, name: str) -> bytes:
        """A small file.

        Raises:
            FileNotFoundError: it is not there.
        """

    def read(self, name: str, start: int, count: int) -> bytes:
        """Bytes [start, start + count): exactly these."""

    def close(self) -> None:
        """Keep nothing open."""


def open_source(path: str, service: Service, environment: Mapping[str, str]) -> Source:
    """The place that [data] path names. Nothing is asked for yet."""
    bucket, prefix = bucket_of(path)
    return BucketSource(bucket, prefix, service, environment) if bucket else FolderSource(Path(path))


class FolderSource:
    """A data set in a directory. It keeps at most `_OPEN` files open, the most recently used."""

    def __init__(self, path: Path) -> None:
        self.path, self.where = path, str(path)
        self._files: OrderedDict[str, int] = OrderedDict()
        self._lock = threading.Lock()

    def problem(self) -> str:
        return data_problem(self.path)

    def whole(self, name: str) -> bytes:
        return (self.path / name).read_bytes()

    def read(self, name: str, start: int, count: int) -> bytes:
        # Replaced by the same on the server, or a stale handle: once more, opened afresh.
        try:
            return self._read(name, start, count)
        except OSError:
            self._forget(name)
            return self._read(name, start, count)

    def close(self) -> None:
        with self._lock:
            while self._files:
                os.close(self._files.popitem()[1])

    def _read(self, name: str, start: int, count: int) -> bytes:
        with self._lock:
            if name not in self._files:
                self._files[name] = os.open(self.path / name, os.O_RDONLY | os.O_CLOEXEC)
                if len(self._files) > _OPEN:
                    os.close(self._files.popitem(last=False)[1])
            self._files.move_to_end(name)
            own = os.dup(self._files[name])  # another thread may close the original, and reuse its number
        try:
            return read_exactly(own, count, start)
        finally:
            os.close(own)

    def _forget(self, name: str) -> None:
        with self._lock:
            if name in self._files:
                os.close(self._files.pop(name))


class BucketSource:
    """A data set in object storage. The client is made on first use: not before a fork, and not to fail early."""

    def __init__(self, bucket: str, prefix: str, service: Service, environment: Mapping[str, str]) -> None:
        self._name, self._base = bucket, f"{prefix}/" if prefix else ""
        self._service, self._environment = service, environment
        self._bucket: Bucket | None = None
        self.where = f"s3://{bucket}/{prefix.rstrip('/')}"

    def problem(self) -> str:
        try:
            return index_problem(self.whole(INDEX), self.where)
        except FileNotFoundError:
            return Message("dataset.not_prepared", path=self.where, index=INDEX)
        except OSError as error:
            return located(self.where, error)

    def whole(self, name: str) -> bytes:
        try:
            found = self._opened().get(self._base + name)
        except StoreError as error:
            raise OSError(str(error)) from None
        if found is None:
            raise FileNotFoundError(Message("dataset.object_missing", where=self.where, name=name))
        return found

    def read(self, name: str, start: int, count: int) -> bytes:
        try:
            found = self._opened().part(self._base + name, start, count)
        except StoreError as error:
            raise OSError(located(name, error)) from None
        if len(found) != count:
            raise OSError(Message("dataset.short_read", name=name, found=len(found), count=count))
        return found

    def close(self) -> None:
        self._bucket = None

    def _opened(self) -> Bucket:
        if self._bucket is None:
            self._bucket = Bucket(self._name, self.where, self._service, self._environment)
        return self._bucket
