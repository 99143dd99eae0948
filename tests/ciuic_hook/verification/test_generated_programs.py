"""Programs built from kinds of state: a resume that says "verified" has the weights of an undisturbed run."""

import array
import collections
import copy
import dataclasses
import fractions
import itertools
import random
import statistics
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.utils import prune
from torch.utils.serialization import config

from ciuic_hook.resume import record_files
from ciuic_hook.resume.checking import Checker
from ciuic_hook.resume.recognition import Match
from ciuic_hook.resume.state_adapter import StateAdapter
from ciuic_hook.shared.verification.result import Outcome, decide
from ciuic_hook.verification.optimizers import Optimizers

STEPS, SAVED = 6, 4


@dataclasses.dataclass
class Box:
    value: object


class Slotted:
    __slots__ = ("value",)

    def __init__(self, value):
        self.value = value


class Holder(torch.nn.Module):
    def __init__(self, value):
        super().__init__()
        self.value = value


def put(items, at, value):
    items[at] = value


def scale(_layer, _inputs, output):
    return output * 1.5


def closure(factor):
    return lambda _layer, _inputs, output: output * factor


def hooked(layer):
    return float(layer(torch.ones(1)).detach().sum())


def grow(module, _at, value):
    module.append(torch.nn.Linear(1, 1)).requires_grad_(False)[-1].bias.fill_(value)


def optimize(pair, _at, value):
    pair[0].weight.grad = torch.full_like(pair[0].weight, value)
    pair[1].step()


def with_optimizer(size):
    return [layer := torch.nn.Linear(size, 1), torch.optim.Adam(layer.parameters())]


# How to make it with a size, change it at a position, and read it.
KINDS = {
    "floats": (lambda n: [1.0] * n, put, sum),
    "appended": (lambda n: [1.0] * n, lambda it, _, value: it.append(value), sum),
    "deque": (lambda n: collections.deque([1.0] * n, n), lambda it, _, value: it.append(value), sum),
    "dict": (lambda n: dict.fromkeys(range(n), 1.0), put, lambda it: sum(it.values())),
    "counter": (lambda n: collections.Counter(range(n)), put, lambda it: it.total()),
    "defaultdict": (
        lambda n: collections.defaultdict(lambda: 1.0, dict.fromkeys(range(n), 1.0)),
        lambda it, at, value: put(it, -at - 1, it[-at - 1] + value),
        lambda it: sum(it.values()),
    ),
    "set": (lambda n: set(range(n)), lambda it, at, _: it.symmetric_difference_update({at, -at - 1}), sum),
    "set of tuples": (
        lambda n: {(str(at), at) for at in range(n)},
        lambda it, at, _: it.symmetric_difference_update({(str(at), at)}),
        lambda it: sum(item[1] + 1 for item in it),
    ),
    "rows": (
        lambda n: [{"w": 1.0} for _ in range(n)],
        lambda it, at, v: put(it[at], "w", v),
        lambda it: sum(r["w"] for r in it),
    ),
    "boxes": (
        lambda n: [Box(1.0) for _ in range(n)],
        lambda it, at, value: setattr(it[at], "value", value),
        lambda it: sum(item.value for item in it),
    ),
    "bytes": (bytearray, lambda it, at, value: put(it, at, int(value * 9)), sum),
    "array": (lambda n: array.array("d", [1.0] * n), put, sum),
    "numpy": (np.ones, put, np.sum),
    "numpy numbers": (lambda n: list(np.ones(n)), lambda it, at, value: put(it, at, np.float64(value)), sum),
    "tensor": (torch.ones, put, torch.sum),
    "tensor data": (torch.ones, lambda it, at, value: put(it.data, at, value), torch.sum),
    "tensors": (
        lambda n: [*torch.ones(n).clone()],
        lambda it, at, v: it[at].fill_(v),
        lambda it: torch.stack(it).sum(),
    ),
    "module": (
        lambda n: torch.nn.Linear(n, 1).requires_grad_(False),
        lambda it, at, value: put(it.weight.data[0], at, value),
        lambda it: it.weight.sum(),
    ),
    "layers": (lambda _: torch.nn.Sequential(), grow, hooked),
    "swapped": (
        lambda _: torch.nn.Sequential(torch.nn.ReLU()),
        lambda it, *_: put(it, 0, torch.nn.Tanh()),
        hooked,
    ),
    "hook": (lambda _: torch.nn.ReLU(), lambda it, *_: it.register_forward_hook(scale), hooked),
    "closure": (
        lambda _: torch.nn.ReLU(),
        lambda it, _, value: it.register_forward_hook(closure(value)),
        hooked,
    ),
    "pruned": (
        lambda _: torch.nn.Linear(1, 8),
        lambda it, *_: prune.l1_unstructured(it, "weight", 1),
        hooked,
    ),
    "optimizer": (with_optimizer, optimize, lambda it: it[0].weight.detach().sum()),
    "generator": (random.Random, lambda it, *_: it.random(), lambda it: copy.copy(it).random()),
    "fraction": (lambda n: [fractions.Fraction(1, n)], lambda it, *_: put(it, 0, it[0] + 1), sum),
    "library": (
        lambda n: collections.ChainMap({"mean": statistics.NormalDist(n).mean}),
        lambda it, _, value: put(it, "mean", it["mean"] + value),
        lambda it: it["mean"],
    ),
    "iterator": (
        lambda n: [itertools.count(n)],
        lambda it, *_: next(it[0]),
        lambda it: int(repr(it[0])[6:-1]),
    ),
    "named as a duration": (
        lambda _: SimpleNamespace(anneal_speed=1.0),
        lambda it, _, value: setattr(it, "anneal_speed", it.anneal_speed + value),
        lambda it: it.anneal_speed,
    ),
}
UNRESTORED = {"pruned", "array", "fraction", "library", "iterator", "named as a duration"}
LEVELS = {
    "list": (lambda it: [0, it], lambda it: it[1]),
    "tuple": (lambda it: (it,), lambda it: it[0]),
    "dict": (lambda it: {"key": it}, lambda it: it["key"]),
    **{kind.__name__: (kind, lambda it: it.value) for kind in (Box, Slotted, Holder)},
}


@dataclasses.dataclass(frozen=True)
class Part:
    kind: str
    size: int
    levels: tuple[str, ...]
    created: int  # before this step; 0: before the training
    owner: str


class Generated(StateAdapter):
    device = torch.device("cpu")

    def __init__(self, parts):
        self.parts, self.model, self.callback = parts, torch.nn.Linear(1, 1, dtype=torch.float64), Box(None)
        self.model.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.ones(1)})
        for number, part in enumerate(parts):
            setattr(getattr(self, part.owner), f"part{number}", None)
        self.create(0)

    def create(self, step):
        for number, part in enumerate(self.parts):
            if part.created == step:
                torch.manual_seed(number)
                value = KINDS[part.kind][0](part.size)
                for level in part.levels:
                    value = LEVELS[level][0](value)
                setattr(getattr(self, part.owner), f"part{number}", value)

    def train(self, steps):
        for step in steps:
            self.create(step)
            for number, part in enumerate(self.parts):
                if (value := getattr(getattr(self, part.owner), f"part{number}")) is not None:
                    for level in reversed(part.levels):
                        value = LEVELS[level][1](value)
                    torch.manual_seed(step)
                    KINDS[part.kind][1](value, step * 7919 % part.size, step + 0.5)
                    self.model.weight.data += float(KINDS[part.kind][2](value))

    def models(self):
        return {"model": self.model}

    def roots(self):
        return {"model": self.model, "callback": self.callback}

    def optimizers(self):
        return Optimizers([], [])

    def position_in_data(self):
        return 0


def begin(program, step, folder=""):
    checker = Checker(program, 0, 1, Match(by_user=False), print)
    checker.saved = checker.read(folder)
    checker.loaded()
    checker.begin(step)
    return checker


def resume(parts, folder):
    """The decision, and whether the weights are those of an undisturbed run."""
    (control := Generated(parts)).train(range(1, STEPS + 1))
    checker = begin(first := Generated(parts), 0)
    for step in (SAVED - 2, SAVED):  # two resumes
        first.train(range(step - 1, step + 1))
        checker.write(str(folder / str(step)), step, whole=False)
        (second := Generated(parts)).model.weight.data.copy_(first.model.weight)
        checker, first = begin(second, step, str(folder / str(step))), second
        if (decision := decide(checker.conclude().check)).outcome is not Outcome.VERIFIED:
            return decision, None
    first.train(range(SAVED + 1, STEPS + 1))
    return decision, first.model.weight.equal(control.model.weight)


def drawn(seed, sizes):
    dice = random.Random(seed)
    return [
        Part(
            dice.choice(list(KINDS)),
            dice.choice(sizes),
            tuple(dice.choices(list(LEVELS), k=dice.choice((0, 0, 1, 2, 4, 12, 40)))),
            dice.choice((0, 0, 1, 3)),
            dice.choice(("model", "callback")),
        )
        for _ in range(dice.randint(1, 3))
    ]


@pytest.mark.parametrize(
    ("seeds", "sizes"),
    [
        (range(100), (1, 30, 2000)),
        pytest.param(range(100, 1100), (1, 30, 2000), marks=pytest.mark.slow),
        pytest.param(range(40), (30, 25_000, 120_000), marks=pytest.mark.slow),
    ],
)
def test_verified_means_the_same_weights(tmp_path, seeds, sizes):
    results = {seed: resume(drawn(seed, sizes), tmp_path / str(seed))[1] for seed in seeds}
    assert [drawn(seed, sizes) for seed, same in results.items() if same is False] == []
    assert sum(same is True for same in results.values()) > len(seeds) / 3


@pytest.mark.parametrize("created", [0, 1])
@pytest.mark.parametrize("kind", KINDS)
def test_what_is_restored(tmp_path, kind, created):
    for number, (size, owner) in enumerate(((30, "model"), (2000, "callback"))):
        decision, same = resume([Part(kind, size, (), created, owner)], tmp_path / str(number))
        if kind not in UNRESTORED:
            assert (decision.outcome, decision.names, same) == (Outcome.VERIFIED, (), True)
        else:
            assert same or f"{owner}.part0" in " ".join(decision.names)


def test_a_limit_applies_to_its_attribute_alone(tmp_path):
    parts = [Part("boxes", 50_000, (), 0, "model"), Part("tensors", 2, (), 0, "model")]
    checker = begin(first := Generated(parts), 0)
    first.model.part1[0] += 1
    checker.write(str(tmp_path), 1, whole=False)
    check = begin(Generated(parts), 1, str(tmp_path)).conclude().check
    assert (check.restored, check.lost, check.unchecked) == (("model.part1",), (), ("model.part0",))


def test_large_tensors_are_stored_once_for_all_ranks_if_there_is_room(tmp_path, monkeypatch):
    monkeypatch.setattr(record_files, "_INLINE", 100)
    tensors = {("callback", "average"): torch.arange(1000.0)}
    for rank in "01":
        record_files.write(str(tmp_path / rank), {}, tensors, lambda: 0)
    record_files.write(str(tmp_path / "tight"), {}, tensors, lambda: 1 << 60)
    assert len([*tmp_path.glob("*shared*")]) == 1
    assert [record_files.read(str(tmp_path), it)["tensors"].keys() for it in ("0", "1", "tight")] == [
        tensors.keys()
    ] * 2 + [set()]
    assert record_files.read(str(tmp_path), "1")["tensors"]["callback", "average"].equal(torch.arange(1000.0))


def test_a_record_is_read_although_the_program_maps_its_files(tmp_path):
    with config.patch({"load.mmap": True}):
        assert resume([Part("tensor", 30, (), 0, "callback")], tmp_path)[1]
