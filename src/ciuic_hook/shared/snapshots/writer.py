"""Takes snapshots between steps. No failure to take one ends the training.

A rank has room for two. So that one step is always complete on all nodes, the older one is overwritten only after all
ranks have agreed, with a step's other votes, that the newer one is complete and replicated.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any

from ciuic_hook.shared.background import Background
from ciuic_hook.shared.log import from_a_signal, note
from ciuic_hook.shared.progress import Phase, ProgressRecord
from ciuic_hook.shared.snapshots.arena import Device, Tensor
from ciuic_hook.shared.snapshots.buffers import Buffers
from ciuic_hook.shared.snapshots.client import SOCKET_VARIABLE, Client, Reason
from ciuic_hook.shared.snapshots.cores import has_free_core
from ciuic_hook.shared.snapshots.names import LARGE
from ciuic_hook.shared.snapshots.pace import Cost, Pace
from ciuic_hook.shared.snapshots.transfer import Transfer
from ciuic_hook.shared.snapshots.wire import Fields, SnapshotError
from ciuic_hook.shared.training.agreement import AnyVotes
from ciuic_hook.shared.training.retry import Retry

log = logging.getLogger(__name__)

_BUFFERS_WAIT_S = 0.05  # buffers that exist already take a few milliseconds
_WATCH_S, _REPORT_WAIT_S, _EXIT_WAIT_S = 5.0, 2.0, 60.0
_FIXED_WAIT_S = 60.0  # for a replication, where the interval is fixed or a snapshot is demanded
_PAUSE_FACTOR = 4  # so that a silent server has been replaced before it is asked again
_FIRST_RETRY_S, _LAST_RETRY_S = 0.5, 3600.0


@dataclass(frozen=True)
class State:
    """What a rank saves: by file name, bytes or what `torch.save` takes.

    The next forward pass may change or free `early_tensors` and the tensors of `early_files`, except for those at the
    addresses `stable`. For `sound` see `Transfer.start`, and for `reserve` see `Client.begin`.
    """

    manifest: Fields
    files: Mapping[str, Any]
    early_files: Collection[str] = ()
    early_tensors: Iterable[Tensor] = ()
    stable: Collection[int] = ()
    sound: Callable[[], bool] = field(default=lambda: True)
    reserve: Callable[[int], int] = field(default=lambda _largest_file: 0)


class SnapshotWriter:
    """This rank's snapshots. A framework's adapter collects the state, and passes it to `store`."""

    _client_type: type[Client] = Client

    def __init__(
        self,
        rank: int,
        device: Device,
        page: ProgressRecord,
        *,
        interval: int | None,
        resumed: str = "",
        environment: Mapping[str, str] = os.environ,
        ahead: bool = True,
    ) -> None:
        """`interval`: in steps; 0 adapts it, and None takes no snapshots.

        `resumed`: the snapshot that this generation has loaded, which must stay until the next. `ahead`: see `Pace`.
        """
        self.enabled = interval is not None and SOCKET_VARIABLE in environment
        self.reason = ""  # why it has given up
        self._environment = environment
        self._rank, self._device, self._page = rank, device, page
        self._every_step = interval == 1
        earlier = Retry.from_environment()
        self.pace = Pace(interval or 0, earlier.trained_s, earlier.faults, ahead=ahead)
        self._buffers = Buffers(device, self._moved)
        self._transfer = Transfer(self._moved, self._buffers.check_kept)
        self._lock, self._pid = threading.RLock(), os.getpid()
        self._first_answer: Background[str] | None = None
        self.is_large = self._watched = self._free_core = self._demanded = self._said_blocking = False
        self._repeats = self._repeated = False  # the next one, and the newest, replace one that did not count
        self._client: Client | None = None
        self._complete = self._newest = resumed
        self._missed = False  # this rank's part of the newest one is missing
        self._waited = False  # for the newest one's replication
        self._first = True  # that one runs code for the first time, which says nothing about later ones
        self._retry_at = 0.0 if self.enabled else float("inf")
        self._retry_s = _FIRST_RETRY_S
        self._logged_interval = 0
        self._uncommitted = False  # the copy of the newest one is running, or was refused

    @property
    def overlaps(self) -> bool:
        """Whether the next snapshot is expected to copy host memory on a free core."""
        return self._free_core and not (self._demanded or self._repeats or self._transfer.blocking)

    def before_update(self, wishes: AnyVotes) -> AnyVotes:
        """Finish the copy, as the weights are about to change, and add whether this rank is ready for another."""
        ready = False
        with self._guard(time.perf_counter()):
            needed = not wishes.stop and (self.pace.demanded or (self.pace.fixed > 0 and self.pace.due))
            ready = self._finish(wholly=needed) and self._ready(hurried=wishes.stop)
        return replace(wishes, no_snapshot=not ready, snapshot_missed=self._missed)

    def due(self, agreed: Any) -> bool:
        """Call after each vote. The answer is the same on all ranks."""
        self._demanded, self.pace.demanded = self.pace.demanded, False
        if agreed.snapshot_missed and not self._repeated:
            self._repeats = True
            self.pace.hurry()
        if not agreed.no_snapshot and not agreed.snapshot_missed:
            self._complete = self._newest
        if agreed.no_snapshot and self.pace.needless and self._buffers.images:
            self._free()
        return not agreed.no_snapshot

    def _free(self) -> None:
        """No rank begins another snapshot before the next vote."""
        with self._guard(time.perf_counter()):
            self._finish(wholly=True)
            self._buffers.release()
            self._complete, self._newest, self.pace.running = "", "", None
            if self._client is not None:
                self._client.free()

    def store(self, name: str, collect: Callable[[], State] | None, *, started: float) -> None:
        """Every rank must call it. A rank whose weights are not finite passes None, so that the snapshot never counts.

        `started`: when the adapter began to block training, on `time.perf_counter`.
        """
        self._newest, self._missed, self._waited = name, True, False
        self._repeated, self._repeats = self._repeats, False
        cost, first, self._first = self.pace.begin(), self._first, False
        with self._guard(started):
            self._missed = collect is None or self._client is None or not self._write(name, collect())
        cost.stall_s += 0.0 if first else time.perf_counter() - started
        cost.prepared |= any(image.fresh for image in self._buffers.images.values())
        if collect is None or self._client is None or (first and not self._missed):
            self.pace.running = None

    @contextlib.contextmanager
    def _guard(self, started: float) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except SnapshotError as error:
                self._suspend(error.args[0], time.perf_counter() - started)
            except Exception as error:  # an optimization must not end the training
                if from_a_signal(error):
                    raise
                note(f"snapshots end: {type(error).__name__}: {error}")
                self.give_up(self._client_type.failure(error))

    def _write(self, name: str, state: State) -> bool:
        """False if it has only begun to prepare the buffers."""
        assert self._client is not None
        client, buffers = self._client, self._buffers
        waits = self._demanded or self._every_step or (self._repeated and bool(buffers.images))
        sizes = buffers.describe(state.files)
        self.is_large = sum(sizes.values()) >= LARGE
        self._free_core = self.is_large and has_free_core(self._device)
        if self.is_large and not self._watched:
            self._watched = True
            Background(partial(self._release_on_request, client), "snapshot-memory")
            atexit.register(self._await_threads)
        reserve = state.reserve(max(sizes.values(), default=0))
        begin = partial(client.begin, name, sizes, keep=self._complete, reserve=reserve)
        buffers.prepare(begin, at_once=not self.is_large)
        if not (waits or buffers.is_done(_BUFFERS_WAIT_S)):
            buffers.skip()
            return False
        copies, manifest, stable = buffers.fill(), state.manifest, state.stable
        early = chain(
            (source for file in state.early_files for _, source in copies[file]), state.early_tensors
        )

        def commit() -> None:
            client.commit_part(name, manifest)
            self._uncommitted = False

        self._uncommitted = True
        self._transfer.start(
            list(chain.from_iterable(copies.values())),
            (tensor for tensor in early if hasattr(tensor, "data_ptr") and tensor.data_ptr() not in stable),
            commit,
            free_core=self._free_core,
            at_once=self._demanded,
            sound=state.sound,
        )
        return True

    def _release_on_request(self, client: Client) -> None:
        """In a thread, as the program may be in the save that needs the memory. It ends with the client."""
        while not (reason := client.await_off(_WATCH_S)):
            pass
        with self._lock:
            if self._client is client:
                self._suspend(reason)

    def _await_threads(self) -> None:
        """A thread that is inside torch when Python ends aborts the process."""
        for item in (self._transfer, self._buffers) if self._pid == os.getpid() else ():
            item.is_done(_EXIT_WAIT_S)

    def _moved(self) -> None:
        """Waits that end by themselves count as progress, so that they are not taken for a hang."""
        if threading.current_thread() is threading.main_thread():
            self._page.enter(Phase.OPTIMIZER)

    def finish_copy(self, *, wholly: bool = True) -> None:
        """For an adapter that votes only now and then: call it before the state changes."""
        if self._pid == os.getpid():  # a fork lacks the threads
            with self._guard(time.perf_counter()):
                self._finish(wholly=wholly)

    def _finish(self, *, wholly: bool) -> bool:
        """False while a thread still checks the copy or prepares buffers."""
        started, transfer = time.perf_counter(), self._transfer
        if done := wholly or not self.is_large or transfer.is_done():
            transfer.wait()
        transfer.wait_for_sources()
        if self.pace.running is not None:
            self.pace.running.waited_s += time.perf_counter() - started
        if not (done and (self.pace.demanded or self._buffers.is_done())):
            return False
        self._buffers.finish()
        self._missed |= self._uncommitted
        if transfer.blocking and not self._said_blocking:
            self._said_blocking = True
            log.warning(
                "ciuic discarded a snapshot, since the program changes its state between optimizer steps; "
                "training now waits for each snapshot, and no action is needed"
            )
        return True

    def _connect(self) -> None:
        if self._client is None and time.monotonic() >= self._retry_at:
            self._client = client = self._client_type.connect(self._environment, self._rank)
            self._retry_at = float("inf")
            if client is not None:
                self._first_answer = Background(partial(client.await_off, 0.0), "snapshot-server")
                self._first_answer.wait(_BUFFERS_WAIT_S)

    @property
    def is_served(self) -> bool:
        """Whether the server had agreed to take snapshots at the last vote."""
        return self._client is not None and self._first_answer is not None and self._first_answer.done()

    def _is_admitted(self) -> bool:
        """False while the server starts. Raises if it takes no snapshots, so that the state is not even read."""
        assert self._first_answer is not None
        while (self.pace.fixed or self.pace.demanded) and not self._first_answer.wait(_BUFFERS_WAIT_S):
            self._moved()
        if (answered := self._first_answer.done()) and (reason := self._first_answer.result()):
            raise SnapshotError(reason)
        return answered

    def _ready(self, *, hurried: bool) -> bool:
        self._connect()
        if self._client is None or hurried or not self._is_admitted():
            return False
        self._client.waiting = self._moved
        due, wait_s = self.pace.due, 0.0
        if self.pace.demanded or (due and not self._waited):
            self._waited = True
            wait_s = _FIXED_WAIT_S if self.pace.fixed or self.pace.demanded else self.pace.spare_s
        if not self._client.sealed(wait_s):  # also asked if none is due: the server may want its memory back
            return False
        if self.pace.running is not None and not self._missed and (load := self._client.load):
            self._measure(self.pace.running, load)
        return self.pace.due or bool(self._client.load.get("wanted"))  # the server asks for one now

    def _measure(self, cost: Cost, load: Fields) -> None:
        """Add the work of the server and of this rank's threads."""
        used_s = float(load["cpu_s"]) + self._transfer.cpu_s
        cost.most_s = used_s + self._buffers.take_seconds()
        if self._device.type == "cuda":
            cost.least_s = self._transfer.gpu_s + used_s / int(load["cores"])
        elif not self._free_core:
            cost.least_s = used_s  # every rank waits for the one that they delay
        self.pace.end(load["rest_s"])
        self._retry_s = _FIRST_RETRY_S
        self._log_interval()

    def report(self, reason: str) -> None:
        """Have the node show why there are no snapshots. Its server may still be starting."""

        def send(client: Client) -> None:
            try:
                client.switch_off(reason)
            except SnapshotError as error:
                log.warning("the node cannot show why snapshots are off: %s", _in_words(error.args[0]))
            client.close()

        if client := self._client_type.connect(self._environment, self._rank):
            Background(partial(send, client), "snapshot-server").wait(_REPORT_WAIT_S)

    def give_up(self, reason: str) -> None:
        """No more snapshots in this generation."""
        self.reason = reason
        self.close()
        self.report(reason)

    def close(self) -> None:
        """The node keeps what is complete."""
        if self._pid == os.getpid():
            with self._lock:
                self._release()
        self.enabled, self._retry_at = False, float("inf")

    def _release(self) -> None:
        with contextlib.suppress(Exception):
            self._transfer.wait()
        if self._client is not None:
            self._client.close()
        self._buffers.release()
        atexit.unregister(self._await_threads)
        self._client, self._missed, self.pace.running, self._watched = None, True, None, False

    def _suspend(self, reason: str, lost_s: float = 0.0) -> None:
        """Free the memory, and try again later: the agent replaces a server that is dead or silent.

        `lost_s`: how long the failed request blocked training.
        """
        if self._retry_s == _FIRST_RETRY_S:
            log.warning("no snapshots for now: %s", _in_words(reason))
        self._release()
        self._retry_at = time.monotonic() + max(self._retry_s, _PAUSE_FACTOR * lost_s)
        self._retry_s = min(2 * self._retry_s, _LAST_RETRY_S)

    def _log_interval(self) -> None:
        interval, logged = self.pace.interval, self._logged_interval
        if self._rank == 0 and not logged / 2 < interval < logged * 2:
            self._logged_interval = interval
            cost_ms = self.pace.cost_s * 1e3
            log.info("snapshot interval in steps: %d; each costs the training %.0f ms", interval, cost_ms)


def _in_words(reason: str) -> str:
    return "the node's snapshot server does not answer" if isinstance(reason, Reason) else reason
