"""Sends one message at a time in a thread, so that a slow webhook never delays the supervisor."""

import threading
from collections.abc import Callable
from dataclasses import dataclass

from supervisor.notify.http import Answer


@dataclass(frozen=True, kw_only=True)
class Delivery:
    """A message on its way. `parts`: (run, receiver) → alerts that it carries; their journals get the outcome."""

    parts: dict[tuple[str, str], tuple[str, ...]]
    send: Callable[[], Answer]


@dataclass(frozen=True, kw_only=True)
class DeliveryResult:
    """The receiver's answer to a delivery."""

    parts: dict[tuple[str, str], tuple[str, ...]]
    answer: Answer


class Sender:
    """Sends a message in the background, and keeps the result until it is collected."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._delivery: Delivery | None = None
        self._answer: Answer | None = None

    @property
    def busy(self) -> bool:
        """Whether a message is on its way, or its outcome not collected yet."""
        return self._delivery is not None

    def start(self, parcel: Delivery) -> None:
        """Start to deliver. The caller has journalled the try, and `busy` was false."""
        assert self._delivery is None
        self._delivery, self._answer = parcel, None
        self._thread = threading.Thread(target=self._send, args=(parcel,), name="sender", daemon=True)
        self._thread.start()

    def collect(self) -> DeliveryResult | None:
        """The outcome of the message in flight, once, when there is one."""
        if self._delivery is None or self._answer is None:
            return None
        result = DeliveryResult(parts=self._delivery.parts, answer=self._answer)
        self._delivery = self._answer = self._thread = None
        return result

    def wait(self, timeout_s: float) -> None:
        """Let the message in flight arrive (before the end of the process)."""
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _send(self, parcel: Delivery) -> None:
        try:
            self._answer = parcel.send()
        except Exception as error:  # a thread that dies silently would keep the sender busy for ever
            self._answer = Answer(errcode=None, status=0, reason=type(error).__name__)
