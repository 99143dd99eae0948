"""A rank's memory files. A thread has them allocated, mapped and pinned, which the training need not wait for."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping
from typing import Any

from ciuic_hook.shared.background import Background
from ciuic_hook.shared.snapshots.arena import Device, check_kept
from ciuic_hook.shared.snapshots.image import Image
from ciuic_hook.shared.snapshots.transfer import Copy

_POLL_S = 0.2


class Buffers:
    """A rank's memory files. Per snapshot: `describe`, `prepare`, `fill` or `skip`, the copies, then `finish`."""

    def __init__(self, device: Device, waiting: Callable[[], None]) -> None:
        self.images: dict[str, Image] = {}
        self._device, self._waiting = device, waiting
        self._descriptors: dict[str, int] = {}
        self._job: Background[None] | None = None
        self._seconds = 0.0

    def describe(self, files: Mapping[str, Any]) -> dict[str, int]:
        for file in files.keys() - self.images.keys():
            self.images[file] = Image(self._device)
        return {file: self.images[file].describe(content) for file, content in files.items()}

    def prepare(self, allocate: Callable[[], dict[str, int]], *, at_once: bool) -> None:
        def work() -> None:
            started = time.perf_counter()
            self._descriptors = allocate()
            for file, descriptor in self._descriptors.items():
                self.images[file].map(descriptor)
            self._seconds += 0.0 if at_once else time.perf_counter() - started

        if at_once:
            work()
        else:
            self._job = Background(work, "mapping")

    def take_seconds(self) -> float:
        """For how long a thread has prepared buffers since the last call."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def is_done(self, wait_s: float = 0.0) -> bool:
        return (job := self._job) is None or job.wait(wait_s)

    def fill(self) -> dict[str, list[Copy]]:
        self._join()
        return {file: self.images[file].fill(descriptor) for file, descriptor in self._descriptors.items()}

    def check_kept(self) -> None:
        for descriptor in self._descriptors.values():
            check_kept(descriptor)

    def skip(self) -> None:
        """The server gives the same memory files to the next snapshot."""
        for image in self.images.values():
            image.forget()

    def finish(self) -> None:
        try:
            self._join()
        finally:
            while self._descriptors and self._job is None:
                os.close(self._descriptors.popitem()[1])

    def release(self) -> None:
        with contextlib.suppress(Exception):
            self.finish()
        while self.images:
            self.images.popitem()[1].release()

    def _join(self) -> None:
        while not self.is_done(_POLL_S):
            self._waiting()
        job, self._job = self._job, None
        if job is not None:
            job.result()
