"""How the ranks of a training come to one decision."""

from __future__ import annotations

import hmac
import json
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from ciuic_hook.shared.log import exit_with_note
from ciuic_hook.shared.progress import default_store
from ciuic_progress import ExitCode

if TYPE_CHECKING:
    from typing import Unpack

    from ciuic_hook.shared.log import Arguments

SECRET = "secret"  # noqa: S105 - the name of its file in the mailbox
_secret = b""


def load_secret(mailbox: str) -> None:
    global _secret  # noqa: PLW0603
    with open(os.path.join(mailbox, SECRET), "rb") as file:
        _secret = file.read()


def _signature(key: str, body: bytes) -> bytes:
    return hmac.digest(_secret, json.dumps(key).encode() + body, "sha256").hex().encode()


@dataclass(frozen=True)
class Votes:
    """A rank's votes at one step. What one rank says holds for all.

    An adapter with an all-reduce of its own passes a dataclass that has these fields among others.
    """

    stop: bool = False  # save and leave
    no_snapshot: bool = False  # take none after this step
    snapshot_missed: bool = False  # a part of the last one is missing


AnyVotes = TypeVar("AnyVotes", bound=Any)


class Ranks:
    """The ranks of one training. They talk through torch's key-value store.

    Anyone who reaches its port can write to it, so published values are signed.
    """

    def __init__(self, rank: int, size: int, prefix: str) -> None:
        self.rank, self.size, self.first = rank, size, rank == 0
        self._prefix = f"ciuic/{prefix}/"
        self._store: Any = default_store() if size > 1 else None
        self.store_gone = False

    def if_reachable(
        self, exchange: Callable[[Unpack[Arguments]], Any], *arguments: Unpack[Arguments]
    ) -> Any:
        """The result, or None if the store has died with its launcher. The ranks may well go on training."""
        if not self.store_gone:
            try:
                return exchange(*arguments)
            except RuntimeError:
                try:
                    self.arrival("probe")
                except RuntimeError:
                    self.store_gone = True
                else:
                    raise
        return None

    @property
    def decides(self) -> bool:
        """Whether this rank cannot wait for another's decision."""
        return self.first or self._store is None

    def publish(self, key: str, value: object) -> None:
        if self._store is not None:
            key, body = self._prefix + key, json.dumps(value).encode()
            self._store.set(key, (_signature(key, body) + body).decode())

    def receive(self, key: str, seconds: float) -> Any:  # noqa: RET503
        """Ends the process if the value is not authentic: after an exception, it would train on from another state."""
        key = self._prefix + key
        self._store.wait([key], timedelta(seconds=seconds))
        signed, length = self._store.get(key), len(_signature(key, b""))
        if hmac.compare_digest(signed[:length], _signature(key, signed[length:])):
            return json.loads(signed[length:])
        exit_with_note(
            ExitCode.FAILED,
            f"stopping rank {self.rank}: the value of {key!r} in torch's store failed authentication and was not "
            "used; check what else can write to MASTER_PORT",
        )

    def arrives_last(self, key: str) -> bool:
        """True on exactly one rank, once all have called it. Never waits."""
        return self.first if self._store is None else self.arrival(key) == self.size

    def arrival(self, key: str) -> int:
        """How many have called it, with this one."""
        return self.rank + 1 if self._store is None else int(self._store.add(self._prefix + key, 1))

    def all_arrived(self, key: str) -> bool:
        """Whether all ranks have called `arrives_last`. The first to ask fixes the answer for all."""
        if self._store is None:
            return self.size == 1
        key = self._prefix + key
        answer = "yes" if self._store.add(key, 0) == self.size else "no"
        return bool(self._store.compare_set(f"{key}/all", "", answer) == b"yes")

    def all_true(self, key: str, value: bool, seconds: float) -> bool:
        """Waits for all ranks, unless one says no."""
        if not value or self.arrives_last(key):
            self.publish(f"{key}/all", value)
            return value
        return bool(self.receive(f"{key}/all", seconds))

    def highest(self, values: list[int], device: Any) -> list[int]:
        """The maximum of each value over all ranks. Unlike the rest, this is a collective."""
        if self.size == 1:
            return values
        torch = sys.modules["torch"]
        tensor = torch.tensor(values, device=device if device.type == self._carried else self._carried)
        torch.distributed.all_reduce(tensor, torch.distributed.ReduceOp.MAX)
        return list(tensor.tolist())

    @cached_property
    def _carried(self) -> str:
        """The type of device whose tensors the group takes. Offloaded parameters are on the host under NCCL too."""
        dist = sys.modules["torch"].distributed
        types = dist.BackendConfig(dist.get_backend()).get_device_backend_map()
        return "cpu" if "cpu" in types else str(next(iter(types)))
