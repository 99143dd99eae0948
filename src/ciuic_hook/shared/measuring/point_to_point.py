"""Counts sends and receives, which Gloo's flight recorder leaves out, and knows the one that the program waits for.

The wrappers keep the methods' names: pybind11 tells an override from its base by the name of the calling frame.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any

from ciuic_hook.shared.log import attempt

_FEATURE = "counting sends and receives"
_MOST_CHANNELS = 256

_Channel = tuple[str, str, int, int, int]  # call, group, tag, sender, receiver


class _Counts:
    """Counts sends and receives. They prove nothing unless `complete`: all counted, and all by the main thread."""

    def __init__(self) -> None:
        self.made: dict[_Channel, int] = {}
        self.works: weakref.WeakKeyDictionary[Any, tuple[_Channel, int]] = weakref.WeakKeyDictionary()
        self.awaited: tuple[_Channel, int] | None = None
        self.complete = True

    def add(self, c10d: Any, name: str, group: Any, arguments: tuple[Any, ...], work: Any) -> bool:
        if threading.current_thread() is not threading.main_thread() or len(self.made) > _MOST_CHANNELS:
            return False
        _, peer, tag = arguments
        ends = c10d.get_rank(), c10d.get_global_rank(group, peer)
        sender, receiver = ends if name == "send" else ends[::-1]
        channel = (name, group.group_name, tag, sender, receiver)
        self.made[channel] = self.made.get(channel, 0) + 1
        if work is not None:
            watch_waits(c10d.Work)
            self.works[work] = channel, self.made[channel]
        return True


_counts = _Counts()
timed: Callable[[Callable[..., Any]], Callable[..., Any]] | None = None  # makes a call count as waiting


@cache
def instrument(c10d: Any) -> None:
    base = c10d.ProcessGroup
    sends, receives, receives_any = base.send, base.recv, base.recv_anysource

    def counted(name: str, group: Any, arguments: tuple[Any, ...], work: Any) -> Any:
        usual = _counts.complete and len(arguments) == 3
        _counts.complete = usual and bool(attempt(_FEATURE, _counts.add, c10d, name, group, arguments, work))
        return work

    def send(self: Any, *args: Any, **kwargs: Any) -> Any:
        return counted("send", self, args, sends(self, *args, **kwargs))

    def recv(self: Any, *args: Any, **kwargs: Any) -> Any:
        return counted("recv", self, args, receives(self, *args, **kwargs))

    def recv_anysource(self: Any, *args: Any, **kwargs: Any) -> Any:
        _counts.complete = False
        return receives_any(self, *args, **kwargs)

    base.send, base.recv, base.recv_anysource = send, recv, recv_anysource


@cache
def watch_waits(base: Any) -> None:
    original = base.wait

    def wait(self: Any, *args: Any, **kwargs: Any) -> Any:
        if args or kwargs or threading.current_thread() is not threading.main_thread():  # a timeout ends it
            return original(self, *args, **kwargs)
        _counts.awaited = _counts.works.pop(self, None)
        try:
            return original(self)
        finally:
            _counts.awaited = None

    base.wait = timed(wait) if timed else wait


def stage() -> int:
    """0 for a rank that neither sends nor receives; 2 if it does so with lower ranks only, and otherwise 1."""
    upwards = [(call == "send") == (sender < receiver) for call, _, _, sender, receiver in _counts.made]
    return 0 if not upwards else 1 if any(upwards) else 2


def recorded() -> list[tuple[_Channel, int, bool]]:
    """Each channel with the number of a call and whether that is over: the awaited one, and the newest ones."""
    awaited, made = _counts.awaited, dict(_counts.made)
    calls = [(*item, item != awaited) for item in dict.fromkeys([*filter(None, [awaited]), *made.items()])]
    return calls if _counts.complete and awaited == _counts.awaited else []
