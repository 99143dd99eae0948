"""Streams and events. Work runs at once; vector clocks track what a real device would guarantee to be finished."""

import contextlib
import threading
import time
import weakref

from tests.gpu.simulated import trace

_all = weakref.WeakSet()
_host_clock = {}  # stream → its last operation that the host has waited for
sync_debug = {"mode": 0}  # torch.cuda.set_sync_debug_mode; 2 raises


def host_sync(name, clock=None):
    """The host waits for the device: for the current stream, unless another clock is given."""
    if sync_debug["mode"] == 2:
        raise RuntimeError("called a synchronizing CUDA operation")
    _merge(_host_clock, current().clock if clock is None else clock)
    trace.record("sync", name)


def synchronize(device=None):
    host_sync("synchronize", {stream: stream.clock[stream] for stream in _all})


def _merge(clock, other):
    for stream, tick in list(other.items()):
        clock[stream] = max(tick, clock.get(stream, 0))


class Stream:
    cuda_stream = 0

    def __init__(self, *_, **__):
        self.clock = {self: 0}  # stream → its last operation that precedes whatever is queued here next
        self.freed = []  # (other stream, its last operation, description) for memory in this stream's pool
        _all.add(self)

    def tick(self):
        self.clock[self] += 1
        return self.clock[self]

    def allocate(self):
        """An allocation may reuse any freed memory, so every other stream must be finished with it."""
        while self.freed:
            stream, tick, description = self.freed.pop()
            if max(self.clock.get(stream, 0), _host_clock.get(stream, 0)) < tick:
                trace.record("hazard", description)

    def wait_stream(self, other):
        _merge(self.clock, other.clock)

    wait_event = wait_stream

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self):
        host_sync("stream.synchronize", self.clock)

    def is_capturing(self):
        return False

    def query(self):
        _merge(_host_clock, self.clock)
        return True


class Event:
    def __init__(self, enable_timing=False, **_):
        self.clock, self._timed, self._at = {}, enable_timing, None

    def record(self, stream=None):
        self.clock, self._at = dict((stream or current()).clock), time.perf_counter()

    def wait(self, stream=None):
        (stream or current()).wait_event(self)

    def synchronize(self):
        host_sync("event.synchronize", self.clock)

    def query(self):
        _merge(_host_clock, self.clock)
        return True

    def elapsed_time(self, end):
        if not (self._timed and end._timed) or None in (self._at, end._at):
            raise ValueError("Both events must be created with 'enable_timing=True' and recorded")
        return (end._at - self._at) * 1e3


DEFAULT = Stream()


class _Thread(threading.local):
    stream = DEFAULT


_thread = _Thread()


def current(device=None):
    return _thread.stream


@contextlib.contextmanager
def use(stream):
    before, _thread.stream = _thread.stream, stream or _thread.stream
    try:
        yield
    finally:
        _thread.stream = before
