"""Takes snapshots between steps. No failure to take one ends the training.

A rank has room for two. So that one step is always complete on all nodes, the older one is overwritten only after all
ranks have agreed, with a step's other votes, that the newer one is complete and replicated.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any

from ciuic_hook._runtime.agreement import AnyVotes
from ciuic_hook._runtime.background import Background
from ciuic_hook._runtime.snapshots.arena import Device, Tensor
from ciuic_hook._runtime.snapshots.client import SOCKET_VARIABLE, Client
from ciuic_hook._runtime.snapshots.image import Image
from ciuic_hook._runtime.snapshots.pace import Pace
from ciuic_hook._runtime.snapshots.transfer import Copy, Transfer
from ciuic_hook._runtime.snapshots.wire import Fields, SnapshotError
from ciuic_progress import Phase, WorkerPage

log = logging.getLogger(__name__)

_POLL_S = 0.2
_FIXED_WAIT_S = 60.0  # for a replication, where the interval is fixed or a snapshot is demanded
_PAUSE_FACTOR = 4  # so that a silent server has been replaced before it is asked again
_UNTYPICAL = 3  # snapshots in a row that map memory; with more, the state keeps changing its shape
_FIRST_RETRY_S, _LAST_RETRY_S = 0.5, 3600.0


@dataclass(frozen=True)
class State:
    """What a rank saves: by file name, bytes or what `torch.save` takes.

    The next forward pass may change or free `early_tensors` and the tensors of `early_files`.
    """

    manifest: Fields
    files: Mapping[str, Any]
    early_files: Collection[str] = ()
    early_tensors: Iterable[Tensor] = ()


class SnapshotWriter:
    """This rank's snapshots. A framework's adapter collects the state, and passes it to `store`."""

    _client_type: type[Client] = Client

    def __init__(
        self,
        rank: int,
        device: Device,
        page: WorkerPage,
        *,
        interval: int | None,
        resumed: str = "",
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        """`interval`: in steps; 0 adapts it, and None takes no snapshots.

        `resumed`: the snapshot that this generation has loaded, which must stay until the next.
        """
        self.enabled = interval is not None and SOCKET_VARIABLE in environment
        self.reason = ""  # why it has given up
        self._environment = environment
        self._rank, self._device, self._page = rank, device, page
        self._fixed = bool(interval)
        self.pace = Pace(interval or 0)
        self._transfer = Transfer(device, self._moved)
        self._images: dict[str, Image] = {}
        self._client: Client | None = None
        self._complete = self._newest = resumed
        self._missed = False  # this rank's part of the newest one is missing
        self._waited = False  # for the newest one's replication
        self._blocked_s: float | None = None  # by the newest one so far, if that is typical
        self._measures = (
            False  # whether the server's work on the newest one is typical, and yet to be learned
        )
        self._retry_at = 0.0 if self.enabled else float("inf")
        self._retry_s = _FIRST_RETRY_S
        self._logged_interval = self._fresh = 0

    def before_update(self, wishes: AnyVotes) -> AnyVotes:
        """Finish the copy, as the weights are about to change, and add whether this rank is ready for another."""
        ready, started = False, time.perf_counter()
        try:
            self._finish()
            ready = self._ready(hurried=wishes.stop)
        except SnapshotError as error:
            self._suspend(error.args[0], time.perf_counter() - started)
        return replace(wishes, no_snapshot=not ready, snapshot_missed=self._missed)

    def due(self, agreed: Any, step_s: float) -> bool:
        """Call after each step. The answer is the same on all ranks."""
        self.pace.stepped(step_s)
        self.pace.demanded = False
        if not agreed.no_snapshot and not agreed.snapshot_missed:
            self._complete = self._newest
        return not agreed.no_snapshot

    def store(self, name: str, collect: Callable[[], State] | None, *, started: float) -> None:
        """Every rank must call it. A rank whose weights are not finite passes None, so that the snapshot never counts.

        `started`: when the adapter began to block training, on `time.perf_counter`.
        """
        self._newest, self._missed, self._waited = name, True, False
        self.pace.taken()
        if collect is None:
            return
        try:
            self._write(name, collect())
        except SnapshotError as error:
            self._suspend(error.args[0], time.perf_counter() - started)
        except Exception as error:  # an optimization must not end the training
            log.exception("snapshot %s failed", name)
            self.give_up(self._client_type.failure(error))
        else:
            self._missed = False
            self._fresh = self._fresh + 1 if any(image.fresh for image in self._images.values()) else 0
            typical = not 0 < self._fresh <= _UNTYPICAL
            self._blocked_s = time.perf_counter() - started if typical else None
            self._measures = typical

    def _write(self, name: str, state: State) -> None:
        assert self._client is not None
        files = state.files
        for file in files.keys() - self._images.keys():
            self._images[file] = Image(self._device)
        sizes = {file: self._images[file].describe(content) for file, content in files.items()}
        descriptors = self._client.begin(name, sizes, keep=self._complete)
        try:
            copies = {file: self._fill(self._images[file], descriptors[file]) for file in files}
        finally:
            for descriptor in descriptors.values():
                os.close(descriptor)
        early = [source for file in state.early_files for _, source in copies[file]]
        self._transfer.start(
            list(chain.from_iterable(copies.values())),
            chain(early, state.early_tensors),
            partial(self._client.commit_part, name, state.manifest),
        )

    def _fill(self, image: Image, descriptor: int) -> list[Copy]:
        if image.has_mapped(descriptor):
            return image.fill(descriptor)
        job = Background(partial(image.fill, descriptor), "mapping")  # about a second for each GB
        while not job.wait(_POLL_S):
            self._moved()
        return job.result()

    def _moved(self) -> None:
        """Waits that end by themselves count as progress, so that they are not taken for a hang."""
        if threading.current_thread() is threading.main_thread():
            self._page.enter(Phase.OPTIMIZER)

    def finish_copy(self) -> None:
        """For an adapter that votes only now and then: call it before the state changes."""
        started = time.perf_counter()
        try:
            self._finish()
        except SnapshotError as error:
            self._suspend(error.args[0], time.perf_counter() - started)

    def _finish(self) -> None:
        started = time.perf_counter()
        self._transfer.wait()
        if self._blocked_s is not None:
            self.pace.measured(self._blocked_s + time.perf_counter() - started)
            self._blocked_s, self._retry_s = None, _FIRST_RETRY_S

    def _ready(self, *, hurried: bool) -> bool:
        if self._client is None and time.monotonic() >= self._retry_at:
            self._client = self._client_type.connect(self._environment, self._rank)
            self._retry_at = float("inf")
        if self._client is None or hurried:
            return False
        self._client.waiting = self._moved
        due, wait_s = self.pace.due, 0.0
        if self.pace.demanded or (due and not self._waited):
            self._waited = True
            wait_s = _FIXED_WAIT_S if self._fixed or self.pace.demanded else self.pace.spare_s
        if not self._client.sealed(wait_s):  # also asked if none is due: the server may want its memory back
            return False
        if self._measures and (load := self._client.load):
            # Beside a GPU the server takes a share of all cores; otherwise every rank waits for the one that it delays.
            cores = load["cores"] if self._device.type == "cuda" else 1
            self.pace.served(load["cpu_s"] / cores, load["rest_s"])
            self._measures = False
            self._log_interval()
        return self.pace.due or bool(self._client.load.get("wanted"))  # the server asks for one now

    def report(self, reason: str) -> None:
        """Have the node show why there are no snapshots."""
        try:
            self._client = self._client or self._client_type.connect(self._environment, self._rank)
            if self._client is not None:
                self._client.switch_off(reason)
        except SnapshotError as error:
            log.warning("the snapshot server was not told: %s", error)

    def give_up(self, reason: str) -> None:
        """No more snapshots in this generation."""
        self.reason = reason
        self.report(reason)
        self.close()

    def close(self) -> None:
        """The node keeps what is complete."""
        with contextlib.suppress(SnapshotError):
            self._transfer.wait()
        self._release()
        self.enabled, self._retry_at = False, float("inf")

    def _release(self) -> None:
        if self._client is not None:
            self._client.close()
        while self._images:
            self._images.popitem()[1].release()
        self._client, self._missed, self._blocked_s = None, True, None

    def _suspend(self, reason: str, lost_s: float = 0.0) -> None:
        """Free the memory, and try again later: the agent replaces a server that is dead or silent.

        `lost_s`: how long the failed request blocked training.
        """
        if self._retry_s == _FIRST_RETRY_S:
            log.warning("no snapshots for now: %s", reason)
        self._release()
        self._retry_at = time.monotonic() + max(self._retry_s, _PAUSE_FACTOR * lost_s)
        self._retry_s = min(2 * self._retry_s, _LAST_RETRY_S)

    def _log_interval(self) -> None:
        interval, logged = self.pace.interval, self._logged_interval
        if self._rank == 0 and not logged / 2 < interval < logged * 2:
            self._logged_interval = interval
            cost_ms = self.pace.cost_s * 1e3
            log.info("snapshot interval in steps: %d; each blocks training for %.0f ms", interval, cost_ms)
