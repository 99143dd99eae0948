"""The state of a hand-written loop: the objects that it has given to `ciuic_progress.keep`."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from functools import cached_property, partial
from itertools import chain
from typing import Any

from ciuic_hook.adapters.common.state import by_class, engine_obstacle, trimmed
from ciuic_hook.adapters.common.weights import SUPPLEMENT, TrainedWeights
from ciuic_hook.adapters.keep.variables import carried, script_frames, zipped
from ciuic_hook.resume.record_files import load_own
from ciuic_hook.resume.save_errors import next_multiple, pickle_error
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.runtime.batches import skip_engine_step
from ciuic_hook.runtime.position import Position, follow, is_stateful
from ciuic_hook.runtime.read_ahead import ReadAhead
from ciuic_hook.shared.snapshots.capture import Files, capture, capturing
from ciuic_hook.shared.snapshots.client import coded_reason
from ciuic_hook.shared.training.global_generators import random_state
from ciuic_hook.shared.verification.result import GRADIENTS, POSITION
from ciuic_hook.verification.attributes import package
from ciuic_hook.verification.optimizers import Gradients, Optimizers

_SHARED = "shared.pt"
_PHASES = "steps()"  # no object can have this name


class LoopStateAdapter(StateAdapter):
    """Saves and loads the objects given to `keep`: files for each rank, and for what DDP keeps equal on all."""

    def __init__(self, objects: Mapping[str, Any], folder: str, rank: int) -> None:
        torch = sys.modules["torch"]
        self._folder, self._own = folder, f"rank-{rank}.pt"
        self._first = rank == 0
        self.save_steps = self.total = 0
        self._engines = {name: item for name, item in objects.items() if hasattr(item, "checkpoint_engine")}
        self._objects = {name: item for name, item in objects.items() if name not in self._engines}
        for name, item in self._objects.items():
            if isinstance(item, torch.utils.data.DataLoader) and not is_stateful(item):
                follow(type(item))
                self._objects[name] = Position(partial(lambda loader: loader, item))
        self._modules = [item for item in objects.values() if isinstance(item, torch.nn.Module)]
        parameters = chain.from_iterable(module.parameters() for module in self._modules)
        self.device = next((item.device for item in parameters if item.is_cuda), torch.device("cpu"))
        self._shared = _replicated(self._objects)
        optimizers = [item for item in self._objects.values() if isinstance(item, torch.optim.Optimizer)]
        modules = torch.nn.ModuleList(
            item for _, item in sorted(objects.items()) if isinstance(item, torch.nn.Module)
        )
        self._weights = TrainedWeights(modules, lambda: optimizers)
        self.gradients = Gradients(optimizers)
        loaders = {name: it for name, it in objects.items() if isinstance(it, torch.utils.data.DataLoader)}
        self._data = by_class(it.dataset for it in loaders.values())
        name = next(iter(loaders)) if len(loaders) == 1 else "loader"
        self.loader, own = loaders.get(name), self._objects.get(name)  # the one that it trains on
        self.position = own if isinstance(own, Position) else None
        if self.position is not None:
            self.position.ahead = ReadAhead(pickle_error)
        self.phases: dict[
            str, Any
        ] = {}  # the place and total of the call of `steps`, and of those left early
        self._zipped: list[Any] = []
        self._schedules: dict[str, Any] | None = None
        self.can_skip = self.position is not None or not loaders

    def begin(self, fetched: Callable[[bool, Any], object] | None) -> None:
        """`fetched` gets each batch, after whether it is one of `loader`."""
        for item in self._objects.values():
            if isinstance(item, Position):
                item.fetched = fetched and partial(fetched, item is self.position)
                if item.waits:
                    item.resume()
                if fetched and item.ahead:
                    item.ahead.begin()

    def end_step(self) -> bool:
        """False if the loop has trained on other batches than it would have without the restart."""
        return self.position is None or self.position.end_step()

    def skip(self, step: int, batches: int) -> None:
        """Move on as if the step after `step` had been trained: in the data, and in the schedules that count steps."""
        if self.position is not None:
            self.position.discard += batches
        for item in self._objects.values():
            if getattr(item, "last_epoch", None) == step > 0 and not hasattr(item, "patience"):
                item.step()
        for engine in self._engines.values():
            skip_engine_step(engine)

    def path(self, step: int) -> str:
        return os.path.join(self._folder, f"step-{step}")

    def next_save(self, step: int) -> int:
        return min(next_multiple(step, self.save_steps) or self.total, self.total)

    def models(self) -> dict[str, Any]:
        torch, given = sys.modules["torch"], {**self._objects, **self._engines}
        return {name: item for name, item in given.items() if isinstance(item, torch.nn.Module)}

    def roots(self) -> dict[str, Any]:
        return {
            **self.models(),
            **{name: it for name, it in self._objects.items() if not isinstance(it, Position)},
            **self._data,
            **self._other_schedules(),
            GRADIENTS: self.gradients,
        }

    def variables(self) -> Iterable[tuple[str, str, Any]]:
        """With the weights or indices of torch's own sampler, which a program may set for each epoch."""
        sampler = getattr(self.loader, "sampler", None)
        own = vars(sampler) if sampler is not None and package(type(sampler)) == "torch" else {}
        drawn = (("sampler", name, own) for name in ("weights", "indices") if name in own)
        return [*carried(self.optimizers().objects), *drawn, ("steps", "zip", {"zip": self._zipped})]

    def unchecked(self) -> list[str]:
        return self.gradients.unchecked()

    def enter(self, total: int) -> None:
        """A call of `steps` begins to train."""
        totals = {total, *self.phases.get("totals", ())}
        self.phases = {**self.phases, "now": (_call_site(), total), "totals": totals}
        self._zipped = zipped()
        kind, found = sys.modules["torch"].optim.Optimizer, (at.get(name) for _, name, at in self.variables())
        self.gradients.add(item for item in found if issubclass(type(item), kind))

    def leave(self, *, early: bool) -> None:
        self._zipped = []
        if early and self.phases["now"] not in (left := self.phases.get("left", [])):
            self.phases["left"] = [*left, self.phases["now"]]

    def has_left(self, total: int) -> bool:
        """Whether this call of `steps` was ended by `break` before the loaded step, and another one has followed."""
        this = (_call_site(), total)
        return this in self.phases.get("left", ()) and this != self.phases["now"]

    def _other_schedules(self) -> dict[str, Any]:
        """Those that `keep` was not given. The search is slow, and only an optimizer with a schedule needs it."""
        given = [it for it in self._objects.values() if isinstance(it, sys.modules["torch"].optim.Optimizer)]
        known = [getattr(it, "optimizer", None) for it in self._objects.values()]
        bare = [
            it for it in given if "initial_lr" in it.param_groups[0] and not any(it is own for own in known)
        ]
        if bare and self._schedules is None:
            kind = sys.modules["torch"].optim.lr_scheduler.LRScheduler
            found = [
                it
                for it in gc.get_objects()
                if issubclass(type(it), kind) and vars(it).get("optimizer") in bare
            ]
            parts = [part for it in found for part in vars(it).get("_schedulers", ())]
            self._schedules = {
                f"{type(it).__name__} {given.index(it.optimizer)}".removesuffix(" 0"): it
                for it in found
                if it not in parts
            }
        return self._schedules or {}

    def saved_state(self) -> Any:
        return [it.state_dict() if hasattr(it, "state_dict") else it for it in self._objects.values()]

    def optimizers(self) -> Optimizers:
        given, engines, optim = self._objects.values(), self._engines.values(), sys.modules["torch"].optim
        optimizers = [item for item in given if isinstance(item, optim.Optimizer)]
        schedulers = [
            item for item in given if {"last_epoch", "scheduler"} & {*getattr(item, "__dict__", ())}
        ]
        return Optimizers(
            optimizers + [item.optimizer for item in engines],
            schedulers + [item.lr_scheduler for item in engines],
        )

    def position_in_data(self) -> object:
        """A loader with a state of its own shows only in the losses."""
        ahead = self.position and self.position.ahead
        if any(item.loses_draws for item in self._objects.values() if isinstance(item, Position)):
            return POSITION
        # Without a state, its pass was begun before `keep`.
        if self.position and ahead and not (self.position.state() and ahead.exact):
            return POSITION if ahead.exact is False else None
        return [item.state().get("count") for item in self._objects.values() if isinstance(item, Position)]

    def obstacle(self) -> str:
        return self._unsupported and coded_reason("snapshot_program.unsupported", what=self._unsupported)

    @cached_property
    def _unsupported(self) -> str:
        if any(hasattr(layer, "_fsdp_wrapped_module") for item in self._modules for layer in item.modules()):
            return "FSDP1"
        return next(filter(None, map(engine_obstacle, self._engines.values())), "")

    def collect(self, folder: str) -> Files:
        return capture(folder, self.save)

    def save(self, path: str) -> None:
        """Every rank calls it."""
        torch = sys.modules["torch"]
        os.makedirs(path, exist_ok=True)
        for name, engine in self._engines.items():
            with trimmed(engine, first=False) if capturing() else contextlib.nullcontext():
                engine.save_checkpoint(path, name, save_latest=False)
        files: dict[str, dict[str, Any]] = {self._own: {"": random_state(), _PHASES: self.phases}}
        for name, item in self._objects.items():
            if self._first or name not in self._shared:
                files.setdefault(self._file(name), {})[name] = _state_of(item)
        if not (self._engines or self._unsupported):
            files[self._own][SUPPLEMENT] = self._weights.outside_model()
        for file, states in files.items():
            torch.save(states, os.path.join(path, file))

    def load(self, path: str, *, strict: bool) -> dict[str, Any]:
        """Returns the state of the random number generators. Unless `strict`, the modules may lack layers."""
        states: dict[str, Any] = {}
        for file in {self._own, *map(self._file, self._objects)}:
            states.update(load_own(os.path.join(path, file)))
        if missing := sorted(self._objects.keys() - states.keys()):
            raise ValueError(f"keep() was given {', '.join(missing)}, which {path} does not hold")
        for name, engine in self._engines.items():
            engine.load_checkpoint(path, name)
        for name, item in self._objects.items():
            if not strict and any(item is it for it in self._modules):
                states[name] = {
                    key: states[name][key] for key in states[name].keys() & item.state_dict().keys()
                }
            _restore(item, states[name])
        self._weights.restore(states.get(SUPPLEMENT, {}))
        self.phases = states.get(_PHASES, {})
        return dict(states[""])

    def _file(self, name: str) -> str:
        """Optimizers have files of their own, which a GPU may copy beside the next step."""
        file = _SHARED if name in self._shared else self._own
        return (
            f"optimizer-{file}"
            if isinstance(self._objects[name], sys.modules["torch"].optim.Optimizer)
            else file
        )


def _call_site() -> list[tuple[str, int]]:
    return [(it.f_code.co_name, (it.f_lineno or 0) - it.f_code.co_firstlineno) for it in script_frames()]


def _replicated(objects: Mapping[str, Any]) -> list[str]:
    """Modules under DDP, and torch's own optimizers of their parameters."""
    torch = sys.modules["torch"]
    names = [
        name for name, item in objects.items() if isinstance(item, torch.nn.parallel.DistributedDataParallel)
    ]
    names = [name for name in names if objects[name].process_group is torch.distributed.group.WORLD]
    equal = {id(parameter) for name in names for parameter in objects[name].parameters()}
    for name, item in objects.items():
        plain = isinstance(item, torch.optim.Optimizer) and type(item).__module__.startswith("torch.optim")
        if plain and all(
            id(parameter) in equal for group in item.param_groups for parameter in group["params"]
        ):
            names.append(name)
    return names


def _state_of(item: Any) -> Any:
    if isinstance(item, Position):
        return item.state()
    if hasattr(item, "state_dict"):
        return item.state_dict()
    return dict(item) if isinstance(item, MutableMapping) else item.get_state()


def _restore(item: Any, state: Any) -> None:
    if isinstance(item, Position):
        item.restore(state)
        item.waits = True
    elif hasattr(item, "load_state_dict"):
        item.load_state_dict(state)
    elif isinstance(item, MutableMapping):
        devices = {key: value.device for key, value in item.items() if getattr(value, "is_cuda", False)}
        trained = {
            key: item[key]
            for key in state
            if getattr(item.get(key), "requires_grad", False) and item[key].is_leaf
        }
        for key, parameter in trained.items():  # an optimizer refers to it
            parameter.detach().copy_(state[key].detach())
        item.clear()
        item.update(
            {key: value.to(devices[key]) if key in devices else value for key, value in state.items()}
            | trained
        )
    else:
        item.set_state(state)
