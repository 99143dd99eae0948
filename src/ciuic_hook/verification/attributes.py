"""Which attributes of an object are the program's training state, and how they are read and written."""

from __future__ import annotations

import contextlib
import dis
import inspect
import os
import re
import sys
import time
import zlib
from collections.abc import Iterator
from functools import cache, lru_cache, partial
from importlib import import_module
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any

# Their own checkpoints hold what a resume needs of their objects.
FRAMEWORKS = {"torch", "transformers", "peft", "accelerate", "deepspeed", "datasets", "builtins"}
FRAMEWORKS |= {"lightning", "lightning_fabric", "pytorch_lightning", "ciuic_hook", "ciuic_progress"}
# Of a module, for all of its layers.
TRAINABLE, MODES, HOOKS, LAYERS = "requires_grad", "training", "hooks()", "layers()"
_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_OPTIONS = ("_forward_hooks_with_kwargs", "_forward_hooks_always_called", "_forward_pre_hooks_with_kwargs")
REGISTRIES = ("_modules", "_parameters", "_buffers", *_HOOKS, *_OPTIONS)
ABSENT = object()
# Their timers and model cards do not affect a training.
LIBRARIES = {"trl", "swift", "llamafactory", "sentence_transformers"}
_DURATION = r"time[rs]?|runtime|elapsed|duration|sec(ond)?s?|ms|speed|throughput|latency|clock|deadline"
_PROCESS = r"pid|fd|port|loaded|sync_done"  # the last two: whether an inference server has the weights
_REQUEST = r"(stop|exit|abort|sig(nal|term|usr|int)|preempt|interrupt|terminat|request|requeue)[a-z\d]*"
_WORDS = {float: _DURATION, str: _DURATION, list: _DURATION, int: _PROCESS, bool: f"{_PROCESS}|{_REQUEST}"}
_IMPORTED = time.time(), time.monotonic()
_MARGIN_S, _MONTH_S = 3600, 30 * 86400
_STORE = dis.opmap["STORE_ATTR"]
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_SCOPES = ("_FAST", "_NAME", "_GLOBAL", "_DEREF", "_CLOSURE")


def package(item: Any) -> str:
    """Of a class or function."""
    return str(item.__module__).partition(".")[0]


@cache
def is_script(module: str) -> bool:
    """Whether the module is neither installed nor part of Python."""
    file = getattr(sys.modules.get(module), "__file__", None) or os.__file__
    installed = "-packages/" in file or file.startswith(os.path.dirname(os.__file__))
    own = module == "__main__" or module not in sys.modules
    return own or not (installed or module.partition(".")[0] in FRAMEWORKS)


def clock_of(value: Any, *, timed: bool) -> str:
    """The function of `time` that has given this value, if any. `timed`: its owner may read a monotonic clock."""
    if type(value) is int:
        return "time_ns" if (_IMPORTED[0] - _MARGIN_S) * 1e9 < value <= time.time_ns() else ""
    if type(value) is not float:
        return ""
    if _IMPORTED[0] - _MARGIN_S < value <= time.time() + _MONTH_S and value % 1:  # or a deadline
        return "time"
    earliest = max(_IMPORTED[1] - _MARGIN_S, _IMPORTED[1] / 2)
    return "monotonic" if timed and earliest < value <= time.monotonic() and value % 1 else ""


@lru_cache(maxsize=1 << 14)
def describes_process(name: str, kind: type) -> bool:
    """Whether it is a duration, an id or a request to stop. Their values look like any other."""
    return kind in _WORDS and bool(
        re.search(rf"(\b|_)({_WORDS[kind]})(\b|_)", name.rpartition(".")[2].lower())
    )


class ClassFacts:
    """What the code of a class and its bases assigns and refers to."""

    def __init__(self, cls: type) -> None:
        self.library: set[str] = set()  # attributes that a framework assigns
        self.own: set[str] = set()
        self.of_libraries: set[str] = set()  # those of `own` that one of LIBRARIES assigns
        self.functions: list[FunctionType] = []  # the script's
        for base in cls.__mro__:
            assigned = _assigned(base) if is_script(base.__module__) else _assigned_by_library(base)
            (self.library if package(base) in FRAMEWORKS else self.own).update(assigned)
            self.of_libraries.update(assigned if package(base) in LIBRARIES else ())
            self.functions += _functions(base) if is_script(base.__module__) else ()
        self.timed = any({"monotonic", "perf_counter"} & names_in(item.__code__) for item in self.functions)
        self.by_layout: dict[tuple[str, ...], list[str]] = {}


_facts: dict[type, ClassFacts] = {}


def facts_of(cls: type) -> ClassFacts:
    return _facts.get(cls) or _facts.setdefault(cls, ClassFacts(cls))


def forget_functions() -> None:
    """Their enclosing variables may hold a model that the program wants to free."""
    for cls in [cls for cls, facts in _facts.items() if facts.functions]:
        del _facts[cls]


def _functions(cls: type) -> list[FunctionType]:
    members = (it.__func__ if type(it) in (staticmethod, classmethod) else it for it in vars(cls).values())
    functions = (inspect.unwrap(item) for item in members if type(item) is FunctionType)
    return [item for item in functions if type(item) is FunctionType]


def _assigned(cls: type) -> set[str]:
    """`dis` would take a tenth of a second for a Trainer."""
    return {
        code.co_names[data[at + 1] + (data[at - 1] << 8 if data[at - 2] == dis.EXTENDED_ARG else 0)]
        for code, data in ((item.__code__, item.__code__.co_code) for item in _functions(cls))
        for at in range(2, len(data), 2)
        if data[at] == _STORE
    }


_assigned_by_library = cache(_assigned)


@cache
def names_in(code: CodeType, only: str = "") -> frozenset[str]:
    """Those that the code and its inner functions use. `only`: a part of the instruction's name."""
    found = (it.argval for it in dis.get_instructions(code) if only in it.opname) if only else code.co_names
    names = (name for it in found for name in (it if isinstance(it, tuple) else (it,)))
    return frozenset(names).union(*(names_in(it, only) for it in code.co_consts if isinstance(it, CodeType)))


@cache
def live_names(code: CodeType, offset: int) -> list[str]:
    """Those that a path from this instruction reads before it assigns them."""
    steps = list(dis.get_instructions(code))
    index = {it.offset: at for at, it in enumerate(steps)}
    live = [frozenset[str]()] * (len(steps) + 1)
    before = None
    while before != live:
        before = live.copy()
        for at, step in reversed(list(enumerate(steps))):
            later = frozenset() if step.opname.startswith(_ENDS) else live[at + 1]
            live[at] = _before(step, later | live[index[step.argval]] if step.opcode in _JUMPS else later)
    return sorted(live[max(at for start, at in index.items() if start <= offset)])


def _before(step: dis.Instruction, live: frozenset[str]) -> frozenset[str]:
    """Since Python 3.13, one instruction may hold two, as STORE_FAST_LOAD_FAST does."""
    if isinstance(step.argval, CodeType):
        return live | names_in(step.argval, "LOAD_GLOBAL")
    if not any(it in step.opname for it in _SCOPES) or "_CLEAR" in step.opname:
        return live
    actions = [word for word in step.opname.split("_") if word in {"LOAD", "STORE", "DELETE"}]
    names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
    for action, name in reversed(list(zip(actions, names))):
        live = live | {name} if action == "LOAD" else live - {name}
    return live


def variables(function: FunctionType) -> Iterator[tuple[str, str, Any]]:
    """The global and enclosing variables that it uses: their scope's name, their own, and the dict or cell."""
    for name in sorted(names_in(function.__code__, "_GLOBAL")):
        yield function.__module__, name, function.__globals__
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        if name != "__class__":
            yield function.__qualname__.rpartition(".<locals>")[0], name, cell


def read_variable(place: Any, name: str) -> Any:
    with contextlib.suppress(KeyError, ValueError):
        return place[name] if isinstance(place, dict) else place.cell_contents
    return ABSENT


def of_object(owner: Any) -> dict[str, Any]:
    if isinstance(owner, type):
        return {
            name: it
            for name, it in vars(owner).items()
            if not (name.startswith(("__", "_abc_")) or hasattr(type(it), "__get__"))
        }
    library, slots = facts_of(type(owner)).library, getattr(type(owner), "__slots__", ())
    found = {name: item for name, item in getattr(owner, "__dict__", {}).items() if name not in library}
    return {**found, **{name: getattr(owner, name) for name in slots if hasattr(owner, name)}}


def of_module(root: Any, layers: list[Any]) -> dict[str, Any]:
    """Of all its layers, by dotted name, the tensors first. Fills `layers`."""
    found: dict[str, Any] = {}
    others = {}
    hooks, trainable, layout = list[Any](), bytearray(), []
    for name, layer in root.named_modules():
        own, prefix = vars(layer), name and f"{name}.".replace("_orig_mod.", "")  # torch.compile
        layers.append(layer)
        for key, parameter in own["_parameters"].items():
            if parameter is not None:
                found[prefix + key] = parameter
                trainable.append(parameter.requires_grad)
                hooks += (parameter._backward_hooks or {}).values()  # noqa: SLF001
        for key, buffer in own["_buffers"].items():
            found[prefix + key] = buffer
        for key in _state_names(layer):
            others[prefix + key] = own[key]
        for registry in filter(None, map(own.get, _HOOKS)):
            hooks += registry.values()
        layout += [type(layer).__name__, *own["_buffers"]]
    others[MODES] = bytes(layer.training for layer in layers)
    others[LAYERS] = zlib.crc32(" ".join(layout).encode()).to_bytes(4, "big")
    return {**found, **others, TRAINABLE: bytes(trainable), HOOKS: [*filter(is_scripts, hooks)]}


def parts_of(root: Any) -> dict[tuple[str, str, Any], Any]:
    """What its layers have registered, by the layer's name, the registry and the key."""
    layers = ((name, at, vars(it).get(at, {})) for name, it in root.named_modules() for at in REGISTRIES)
    return {(name, at, key): item for name, at, registry in layers for key, item in registry.items()}


def is_scripts(hook: Any) -> bool:
    return is_script(str(getattr(hook.func if type(hook) is partial else hook, "__module__", "torch")))


def find_class(module: str, name: str) -> type:
    """Also one that a function has defined: the newest of that name."""
    if "<locals>" not in name:
        return attrgetter(name)(import_module(module))  # type: ignore[no-any-return]
    classes: list[type] = [object]
    for item in classes:
        below: list[type] = type.__subclasses__(item)
        classes += [it for it in below if it.__base__ is item]
    return [it for it in classes if it.__qualname__ == name and it.__module__ == module][-1]


def _state_names(layer: Any) -> list[str]:
    """Of a framework's attributes, only numbers such as a dropout rate. It also marks the program's layers."""
    own, facts = vars(layer), facts_of(type(layer))
    if (layout := tuple(own)) not in facts.by_layout:
        private = ("_", "ds_", "applied_pre_backward")
        names = [name for name in layout if name in facts.own or not name.startswith(private)]
        wrapper = "module" in own["_modules"]
        facts.by_layout[layout] = [
            name for name in names if name not in facts.library or (type(own[name]) is float and not wrapper)
        ]
    return facts.by_layout[layout]


def write(owner: Any, name: str, value: Any) -> None:
    """The inverse of `of_object` and `of_module`."""
    if isinstance(owner, type):
        setattr(owner, name, value)
    elif not isinstance(owner, sys.modules["torch"].nn.Module):
        object.__setattr__(owner, name, value)
    elif name == TRAINABLE:
        own = (it for layer in owner.modules() for it in vars(layer)["_parameters"].values())
        parameters = [item for item in own if item is not None]
        for parameter, flag in zip(parameters, value) if len(parameters) == len(value) else ():
            parameter.requires_grad_(bool(flag))
    elif name == MODES:
        layers = list(owner.modules())
        for item, flag in zip(layers, value) if len(layers) == len(value) else ():
            item.training = bool(flag)
    elif name not in {HOOKS, LAYERS}:
        layer, _, name = name.rpartition(".")
        setattr(owner.get_submodule(layer), name, value)
