"""A fingerprint of optimizers and their schedules, and the settings that a user changes between two starts."""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ciuic_hook.shared.verification.result import GRADIENTS, OPTIMIZER, RATE, SCHEDULE
from ciuic_hook.shared.verification.tensors import differing, sample

Groups = list[dict[str, Any]]
_PARAMETERS = 32  # of each optimizer, whose state is sampled
_SMALL = 64 << 20  # bytes
_SETTINGS = ("weight_decay", "betas", "eps", "momentum")


def layers(item: Any, name: str) -> Iterator[Any]:
    """An optimizer or scheduler with the wrappers of Accelerate and DeepSpeed, the outermost first."""
    while item is not None:
        yield item
        item = getattr(item, "__dict__", {}).get(name)


class Optimizers:
    """Those of one training, as they are now."""

    def __init__(self, optimizers: Iterable[Any], schedulers: Iterable[Any]) -> None:
        self._optimizers = [found for item in optimizers if (found := list(layers(item, "optimizer")))]
        scheduling = [found for item in schedulers if (found := list(layers(item, "scheduler")))]
        self.objects = [item for found in (*self._optimizers, *scheduling) for item in found]
        self._schedulers = [found[-1] for found in scheduling]
        self._groups = [
            group for found in self._optimizers for group in getattr(found[-1], "param_groups", ())
        ]

    def rates(self) -> list[Any]:
        return [group.get("lr") for group in self._groups]

    def numbers(self) -> Groups:
        """Of each group and scheduler."""
        return [_numbers(item) for item in (*self._groups, *(each.__dict__ for each in self._schedulers))]

    def set_numbers(self, numbers: Groups) -> None:
        owners = [*self._groups, *(each.__dict__ for each in self._schedulers)]
        for owner, values in zip(owners, numbers) if len(owners) == len(numbers) else ():
            owner.update(values)

    def record(self) -> dict[str, Any]:
        return {"samples": sample(self._tensors()), "numbers": self.numbers(), "groups": len(self._groups)}

    def compare(self, record: dict[str, Any]) -> list[str]:
        tensors, count = self._tensors(), record["groups"]
        if count != len(self._groups):
            return [OPTIMIZER]
        lacks = record["samples"].keys() - tensors.keys() or differing(record["samples"], tensors)
        found = [OPTIMIZER] if lacks else []
        for at, (saved, now) in enumerate(zip(record["numbers"], self.numbers())):
            keys = (key for key in saved if _text(saved[key]) != _text(now.get(key)))
            found += [SCHEDULE if at >= count else RATE if key.endswith("lr") else OPTIMIZER for key in keys]
        return list(dict.fromkeys(found))

    def settings(self) -> Groups:
        """Before a load: what the program has asked for."""
        return [
            _numbers(
                {"lr": group.get("initial_lr", group.get("lr")), **{it: group.get(it) for it in _SETTINGS}}
            )
            for group in self._groups
        ]

    def keep_changes(self, before: Groups, now: Groups) -> None:
        """After a load, which has brought back the settings `before`. A schedule continues from the new rate."""
        for group, old, new in zip(self._groups, before, now):
            group.update({key: new[key] for key in _SETTINGS if key in new and new[key] != old.get(key)})
            if (factor := new.get("lr", old["lr"]) / old["lr"] if old.get("lr") else 1) == 1:
                continue
            group.update({key: group[key] * factor for key in group if key == "lr" or key.endswith("_lr")})
            for outer in self._schedulers:
                for scheduler in (outer, *vars(outer).get("_schedulers", ())):
                    for at, own in enumerate(scheduler.optimizer.param_groups):
                        for key in {"base_lrs", "_last_lr"} & vars(scheduler).keys() if own is group else ():
                            rates = vars(scheduler)[key] = list(vars(scheduler)[key])  # it may be shared
                            rates[at] *= factor

    def state(self) -> list[Any]:
        """All of their tensors."""
        states = (it for chain in self._optimizers for it in getattr(chain[-1], "state", {}).values())
        values = (value for state in states if isinstance(state, dict) for value in state.values())
        return list(filter(sys.modules["torch"].is_tensor, values))

    def _tensors(self) -> dict[str, Any]:
        found = {}
        for number, chain in enumerate(self._optimizers):
            flat = [item for layer in chain for item in vars(layer).get("fp32_partitioned_groups_flat", ())]
            groups, states = getattr(chain[-1], "param_groups", ()), getattr(chain[-1], "state", {})
            parameters = flat or [item for group in groups for item in group["params"]]  # ZeRO 3 hides them
            for at in range(0, len(parameters), len(parameters) // _PARAMETERS | 1):
                for key, value in states.get(parameters[at], {}).items():
                    if sys.modules["torch"].is_tensor(value):
                        found[f"{number}/{at}/{key}"] = value
        return found


class Gradients:
    """Saves the gradients accumulated over steps: of each optimizer that has not updated, or has ever kept them.

    Only the step after an update shows whether the loop keeps them. Until then, they count if they are small.
    """

    def __init__(self, optimizers: Iterable[Any]) -> None:
        self._optimizers, self._updated = list[Any](), set[int]()
        self._earlier: dict[int, weakref.ref[Any]] = {}  # the first gradient with which the step began
        self._keeps: dict[int, bool] = {}
        self.add(optimizers)

    def add(self, optimizers: Iterable[Any]) -> None:
        updated = self._updated
        for optimizer in (list(layers(item, "optimizer"))[-1] for item in optimizers):
            if not any(optimizer is it for it in self._optimizers):
                self._optimizers.append(optimizer)
                with contextlib.suppress(AttributeError):  # its gradients then always count
                    optimizer.register_step_post_hook(lambda owner, *_: updated.add(id(owner)))

    def begin_step(self) -> None:
        for optimizer in self._optimizers:
            self._count(optimizer)
        self._updated.clear()
        first = ((id(it), _first_gradient(it)) for it in self._optimizers)
        self._earlier = {key: weakref.ref(it) for key, it in first if it is not None}

    def unchecked(self) -> list[str]:
        return [GRADIENTS] * any(self._count(it) is None for it in self._optimizers)

    def state_dict(self) -> dict[tuple[int, int], Any]:
        return {key: item.grad for key, item in self._parameters(self._count) if item.grad is not None}

    def load_state_dict(self, state: dict[tuple[int, int], Any]) -> None:
        for key, item in self._parameters(lambda _: True):
            item.grad = state[key].to(item.device) if key in state else None

    def _parameters(self, counts: Callable[[Any], object]) -> Iterator[tuple[tuple[int, int], Any]]:
        for number, optimizer in enumerate(self._optimizers):
            groups = optimizer.param_groups if counts(optimizer) else ()
            for at, item in enumerate(item for group in groups for item in group["params"]):
                yield (number, at), item

    def _count(self, optimizer: Any) -> bool | None:
        """None if that is unknown, and they are too large to be stored in case."""
        key, first = id(optimizer), _first_gradient(optimizer)
        if key in self._earlier:
            self._keeps[key] = self._keeps.get(key) or (first is not None and self._earlier[key]() is first)
        if key not in self._updated or key in self._keeps or first is None:
            return key not in self._updated or self._keeps.get(key, False)
        trained = (it for group in optimizer.param_groups for it in group["params"] if it.requires_grad)
        return sum(it.numel() * it.element_size() for it in trained) <= _SMALL or None


def _first_gradient(optimizer: Any) -> Any:
    """Of its first trained parameter. ZeRO's partitions are plain tensors, whose gradients are only buffers."""
    trained = (it for group in optimizer.param_groups for it in group["params"] if it.requires_grad)
    first = next(trained, None)
    return None if first is None or type(first).__name__ == "Tensor" else first.grad


def changed_settings(before: Groups, now: Groups) -> list[str]:
    pairs = zip(before, now)
    return [RATE if key == "lr" else key for old, new in pairs for key in old if old[key] != new.get(key)]


def _text(value: Any) -> str:
    """NaN equals itself, and a load may turn a tuple into a list."""
    return repr(list(value) if isinstance(value, tuple) else value)


def _numbers(values: dict[str, Any]) -> dict[str, Any]:
    def is_number(value: Any) -> bool:
        if isinstance(value, (list, tuple)):
            return bool(value) and all(map(is_number, value))
        return isinstance(value, (int, float)) and not isinstance(value, bool)

    public = {key: value for key, value in values.items() if key[0] != "_" and is_number(value)}
    return {key: list(value) if isinstance(value, list) else value for key, value in public.items()}
