"""Hashes of what a training begins with. Reads what objects store: no stream, `__getitem__` or transform runs."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import cache, partial
from numbers import Number
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any
from weakref import WeakValueDictionary

from ciuic_hook.resume.recognition import LOOSE, Identity, constant
from ciuic_hook.shared.verification.tensors import sample

_ARGUMENTS, _HINTS, _TENSORS, _GROUPS, _VALUES, _FILE_BYTES = 96, 96, 16, 32, 256, 1 << 20
_WORD = r"(?i)(?:^|[_.])(?:{})s?\d*(?:$|[_.])".format
_TUNED = re.compile(_WORD("lr|rate|decay|dropout|momentum|alpha|beta|gamma|warmup|seed|fold|batch_size"))
_DERIVED = re.compile(_WORD("seed|random_state|step|epoch|accum[a-z]*|generator|name|path|dir|file|root"))
_IRRELEVANT = re.compile(
    _WORD(
        "log|logging|report|save|output|out|eval|val|test|hub|token(?!s)|key|secret|password|run|exp|experiment|job|tag"
        "|id|uuid|pid|port|addr|url|host|hostname|node|(?:^|local_|global_)rank|world|gpu|cpu|worker|proc|thread"
        "|time|timestamp|timeout|date|deadline|hour|minute|second|start|started|restart|attempt|resume|ckpt|load"
        "|checkpoint|checkpointing|pretrained|overwrite|cache|tmp|version|project|wandb|trackio|tqdm|verbose|debug"
        "|ddp|do|include|prefetch|memory|compile|plugin|profiler?|multiprocessing|(?<!per_)device"
    )
)
_NOT_SAMPLES = re.compile(
    _WORD("cached?|buffer|val|valid|validation|eval|test|predict|hparam|arg|config|cfg")
)
_CLOCK = re.compile(r"(1[7-9]|2\d)\d{8}(\d{3})*(\.\d+)?")
_SCALARS = (Number, str, bytes, PurePath, Enum, type(None))
_trained: WeakValueDictionary[int, Any] = WeakValueDictionary()
_searched: set[str] = set()  # arguments that Lightning's Tuner sets
_filled: set[tuple[type, str]] = set()  # attributes of data sets that were empty before a training


def of_trainer(trainer: Any, folder: str) -> Identity:
    model = vars(trainer.model)
    configs = dict(
        _flat({"config": _stored(model.get("config")), "peft": getattr(trainer.model, "peft_config", 0)})
    )
    given = {name: item for name, item in configs.items() if _TUNED.search(name)} | vars(trainer.args)
    owners = [trainer, trainer.model, trainer.data_collator, trainer.train_dataset]
    return _identify(
        given, [*owners, trainer.optimizer], trainer.train_dataset, folder, trainer.args.world_size
    )


def of_lightning(trainer: Any, folder: str) -> Identity:
    module, source = trainer.lightning_module, trainer.fit_loop._data_source.instance  # noqa: SLF001
    names = ("max_steps", "max_epochs", "accumulate_grad_batches", "gradient_clip_val", "limit_train_batches")
    given = {name.removesuffix("_val"): getattr(trainer, name, None) for name in (*names, "precision")}
    given |= {**getattr(source, "hparams", {}), "hparams": module.hparams, **_seed()}
    data = source
    if source is module:
        data = {name: item for name, item in vars(module).items() if re.search("data|train_?(set|ds)", name)}
    elif source is trainer.datamodule:
        data = vars(source)
    return _identify(
        given, [module, source, _stored(source).get("dataset")], data, folder, trainer.world_size
    )


def of_loop(objects: Mapping[str, Any], folder: str, size: int) -> Identity:
    """The default folder is numbered in the order of the loops, so it does not count."""
    owners = [item for _, item in sorted(objects.items())]
    data = [item for item in owners if isinstance(item, sys.modules["torch"].utils.data.DataLoader)]
    place = "" if os.path.basename(os.path.dirname(folder)) == "ciuic-checkpoints" else folder
    given = {"objects": sorted(objects), **_seed()}
    return _identify(given, [*owners, *(item.dataset for item in data)], data, place, size)


def of_torchtitan(trainer: Any, folder: str, size: int) -> Identity:
    config = trainer.config.to_dict()
    given = {name: config.get(name) for name in ("training", "optim", "parallelism", "dataloader")}
    return _identify({**given, **_seed()}, trainer.engine.model_parts, None, folder, size)


def is_search(trainer: Any) -> bool:
    """Whether this fit is one of Lightning's Tuner. What it finds may differ at each start."""
    finders = [item for item in trainer.callbacks if _stored(item).get("_early_exit")]
    _searched.update(*map(searched_names, finders))
    return bool(finders)


def searched_names(finder: Any) -> list[str]:
    name = vars(finder).get("_batch_arg_name") or vars(finder).get("_attr_name")
    return [name] if name else ["lr", "learning_rate"]


def _identify(given: dict[str, Any], owners: list[Any], data: Any, folder: str, size: int) -> Identity:
    torch = sys.modules["torch"]
    modules = [item for item in owners if isinstance(item, torch.nn.Module)]
    tensors = [item for module in modules for item in module.parameters()]
    given["model"] = -int(
        _hash([tuple(getattr(it, "ds_shape", None) or _known(it.size)) for it in tensors]), 16
    )
    layers = (item for module in modules for item in module.modules() if "Dropout" in type(item).__name__)
    given.setdefault("dropout", {vars(item).get("p") for item in layers})
    hints = [("trained", [id(item) in _trained for item in modules]), ("command", sys.argv)]
    hints += [item for item in vars(sys.modules["__main__"]).items() if type(item[1]) is int][-_GROUPS:]
    _trained.update({id(item): item for item in modules})
    arguments = {"script": LOOSE + _hash(os.path.basename(sys.argv[0]))}
    values = [(*item, True) for item in _flat(given)] + [
        it for own in owners for it in _known(_attributes, own)
    ]
    for name, value, declared in sorted(values, key=lambda item: (not _TUNED.search(item[0]), not item[1])):
        clock = _CLOCK.fullmatch(str(value)) and "seed" not in name
        if clock or not declared or _IRRELEVANT.search(name) or name.rpartition(".")[2] in _searched:
            hints += [(name, value)] if value and not re.search("(?i)token|key|secret|passw", name) else []
        elif len(arguments) < _ARGUMENTS:
            text = isinstance(value, str) and not re.fullmatch("[A-Za-z_]*", value)
            loose = text or _DERIVED.search(name) or "/" in str(value)
            arguments.setdefault(name, (LOOSE if loose else "") + _hash(constant(value) if text else value))
    return Identity(
        arguments,
        _known(_data, data),
        _known(_weights, tensors),
        [_hash(item) for item in hints[:_HINTS]],
        _hash(_known(_source)),
        _hash((size, _resumes(), torch.cuda.is_initialized() and _known(torch.cuda.get_device_name))),
        *map(_hash, (folder, constant(folder), re.sub(r"\d+", "", constant(folder)))),
    )


def _known(read: Callable[..., Any], *arguments: Any) -> list[Any]:
    with contextlib.suppress(Exception):
        return list(read(*arguments))
    return []


def _hash(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:8]


def _stored(owner: Any) -> dict[str, Any]:
    return vars(owner) if type(owner).__dictoffset__ else {}


def _spaced(length: int, count: int) -> range:
    return range(0, length, max(1, -(-length // max(1, count))))


def _seed() -> dict[str, int]:
    """A seed that the program has not set has 64 bits."""
    seed = sys.modules["torch"].initial_seed()
    return {"generator": -seed} if seed < 1 << 32 else {}


@cache
def _source() -> list[object]:
    paths = [
        Path(item.rpartition("=")[2]) for item in sys.argv if re.search(r"\.(py|ya?ml|json|toml)$", item)
    ]
    files = (_stored(item).get("__file__") or "" for item in list(sys.modules.values()))
    beside = os.path.dirname(os.path.abspath(sys.argv[0])) + os.sep
    paths += sorted(
        {Path(file) for file in files if str(file).startswith(beside) and "/lib/" not in file[len(beside) :]}
    )
    small = [path for path in paths if os.path.isfile(path) and path.stat().st_size < _FILE_BYTES]
    words = [constant(item) if re.search("[a-z/]|\\d[-_:]\\d", item) else item for item in sys.argv]
    return [*words, *(_hash(path.read_bytes()) for path in small)]


@cache
def _resumes() -> object:
    """Where a container hides the journal, any new attempt may be a person's."""
    with contextlib.suppress(OSError), Path(os.environ["CIUIC_RUN_DIR"], "journal.jsonl").open("rb") as lines:
        return sum(b'"request": "resume"' in line and b'"automatic": true' not in line for line in lines)
    return os.environ["CIUIC_ATTEMPT"]


def _flat(values: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Plain values, also in nested settings. OmegaConf's are read without their interpolations."""
    for name in sorted(
        key for key in values if isinstance(key, str) and re.fullmatch(r"[A-Za-z][\w.]{,47}", key)
    ):
        item = values[name]
        if type(item).__name__ in {"DictConfig", "ListConfig"}:
            item = sys.modules["omegaconf"].OmegaConf.to_container(item)
        item = (
            _stored(item)
            if isinstance(item, (Namespace, SimpleNamespace)) or is_dataclass(type(item))
            else item
        )
        if isinstance(item, dict) and prefix.count(".") < 3 and len(item) <= _VALUES:
            if not re.search("vocab|2id|to_id|stoi|_map", name):  # their keys are data
                yield from _flat(item, prefix if name == "hparams" else f"{prefix}{name}.")
        elif isinstance(item, _SCALARS):
            yield (
                prefix + name,
                item.name if isinstance(item, Enum) else str(item) if isinstance(item, PurePath) else item,
            )
        elif (
            type(item) in (list, tuple, set)
            and len(item) <= 8
            and all(isinstance(it, _SCALARS) for it in item)
        ):
            ordered = type(item) is not set and all(isinstance(it, Number) for it in item)
            yield (
                prefix + name,
                list(item)
                if ordered
                else sorted(constant(it) if type(it) is str else str(it) for it in item),
            )


def _attributes(owner: Any) -> Iterator[tuple[str, Any, bool]]:
    """With whether each is an argument. One that no constructor takes may be a counter or a timer."""
    torch = sys.modules["torch"]
    if isinstance(owner, torch.optim.Optimizer):
        yield from ((*item, True) for item in _flat(owner.defaults, "optimizer."))
        return
    owner = owner.module if isinstance(owner, torch.nn.parallel.DistributedDataParallel) else owner
    codes = (
        getattr(inspect.unwrap(vars(kind).get("__init__", len)), "__code__", 0)
        for kind in type(owner).__mro__
    )
    taken = {name for code in codes if inspect.iscode(code) for name in inspect.getargs(code).args}
    for name, value in _flat(owner if type(owner) is dict else _stored(owner)):
        declared = name.partition(".")[0] in taken or bool(taken and _TUNED.search(name))
        if not (name.startswith(("args.", "state.", "config.")) and _is_from(owner, "transformers")):
            of_data = hasattr(type(owner), "__len__") and (isinstance(value, list) or "." in name)
            yield name, value, declared and not of_data


def _is_from(item: Any, package: str) -> bool:
    return any(kind.__module__.partition(".")[0] == package for kind in type(item).__mro__)


def _weights(tensors: list[Any]) -> Iterator[str]:
    chosen = [*(tensors[index] for index in _spaced(len(tensors), _TENSORS)), *tensors[-2:]]
    return map(_hash, sorted(sample({str(index): item for index, item in enumerate(chosen)}).items()))


def _data(data: Any) -> list[str]:
    """The lengths, then groups of neighboring samples. A small data set is read whole."""
    groups: list[list[str]] = [[] for _ in range(_GROUPS + 1)]
    for _, (length, read) in zip(range(_GROUPS), _columns(data, {}, 8)):
        groups[0].append(str(length))
        for index in _spaced(length, length if length <= _VALUES else _GROUPS):
            groups[1 + index * _GROUPS // length].append(_hash(_content(read(index), _VALUES)))
    return [_hash(sorted(group)) if group else "" for group in groups] if groups[0] else []


def _columns(item: Any, seen: dict[int, Any], depth: int) -> Iterator[tuple[int, Callable[[int], Any]]]:
    """The sequences that a data set stores: the length of each, and a function that reads an element."""
    if not depth or id(item) in seen or isinstance(item, _SCALARS):
        return
    seen[id(item)] = item
    parts: Any = ()
    if isinstance(item, (list, tuple, range)):
        base: Any = next(kind for kind in (list, tuple, range) if isinstance(item, kind))
        length, read = base.__len__(item), partial(base.__getitem__, item)
        few = list(map(read, range(length))) if length <= _GROUPS else []
        if few and (_is_data_set(few[0]) or (base is tuple and hasattr(few[0], "shape"))):
            parts = few
        elif length:  # a few names may come from a set
            yield length, sorted(few).__getitem__ if {*map(type, few)} == {str} else read
    elif _is_array(item):
        yield from [(len(item), item.__getitem__)] if item.ndim else ()
    elif _is_from(item, "pandas"):
        yield len(item), lambda index: item.take([index]).to_numpy()
    elif _is_from(item, "datasets") and not isinstance(item, dict):
        tables = [found.table for found in map(_stored(item).get, ("_indices", "_data")) if found is not None]
        yield from ((len(column), column.__getitem__) for table in tables for column in table.columns)
    elif isinstance(item, dict) or _is_data_set(item):
        stored = item if isinstance(item, dict) else _stored(item)
        named = {str(key): part for key, part in dict.items(stored)} if len(stored) <= _VALUES else {}
        _filled.update(
            (type(item), name) for name, part in named.items() if type(part) in (list, dict) and not part
        )
        parts = [
            named[it]
            for it in sorted(named)
            if (type(item), it) not in _filled and not _NOT_SAMPLES.search(it)
        ]
    for part in parts:
        yield from _columns(part, seen, depth - 1)


def _is_array(item: Any) -> bool:
    return type(item).__name__ in {"Tensor", "ndarray", "memmap"}


def _is_data_set(item: Any) -> bool:
    """Or a loader, or a sampler."""
    kind = type(item)
    readable = (hasattr(kind, "__getitem__") or hasattr(kind, "__iter__")) and not hasattr(kind, "__next__")
    return readable and not callable(item) and not _is_array(item) and bool(_stored(item))


def _content(item: Any, count: int) -> object:
    """About `count` values of a sample. Files may be staged in another folder at each start."""
    if type(item).__module__.startswith("pyarrow"):
        long = "List" in type(item).__name__ and item.is_valid
        item = item.values[:count].to_pylist() if long else item.as_py()
    if isinstance(item, PurePath) or (isinstance(item, str) and item.startswith("/")):
        return os.path.basename(item)
    if isinstance(item, _SCALARS):
        return item[: 16 * _VALUES] if isinstance(item, (str, bytes)) else item
    if _is_array(item):
        if not hasattr(item, "flat"):
            return sample({"": item})
        item = item.flat[list(_spaced(item.size, count))].tolist()
    if type(item) not in (list, tuple):
        stored = item if isinstance(item, dict) else _stored(item)
        keys = sorted(stored, key=str) if isinstance(item, Mapping) or is_dataclass(item) else ()
        item = list(item) if isinstance(item, tuple) else [dict.get(stored, key) for key in keys]
    chosen = _spaced(len(item), count) if count else ()
    return len(item), [_content(item[index], count // max(2, len(chosen))) for index in chosen]
