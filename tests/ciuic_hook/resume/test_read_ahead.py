"""The batches that a loop holds when it is saved, at every step of every kind of loop."""

import collections
import itertools
from functools import partial

import pytest
import torch

from ciuic_hook.resume.save_errors import pickle_error
from ciuic_hook.runtime.position import Position, follow
from ciuic_hook.runtime.read_ahead import ReadAhead
from ciuic_hook.shared.training.global_generators import random_state, set_random_state

STEPS = 12


class Noisy(list):
    def __getitem__(self, index):
        return {"x": torch.rand(()) + index}


def ahead(batches, count, prepare=lambda batch: batch):
    held = collections.deque(itertools.islice(batches := map(prepare, batches), count))

    def rest():
        for batch in batches:
            held.append(batch)
            yield held.popleft()
        yield from held

    return rest()


def across(loader, *how):
    return ahead(itertools.chain.from_iterable(itertools.repeat(loader)), *how)


def within(loader, *how):
    while True:
        yield from ahead(loader, *how)


def train(read, takes=lambda _: 1, saved=None):
    """What each step got, and the state after it."""
    torch.manual_seed(0)
    follow(torch.utils.data.DataLoader)
    loader = torch.utils.data.DataLoader(Noisy(range(12)), batch_size=2, shuffle=True)
    position, seen, states = Position(lambda: loader), [], []
    position.ahead, position.waits = ReadAhead(pickle_error), bool(saved)
    if saved:
        position.restore(saved[1])
    batches = read(loader)
    position.waits = False
    position.ahead.begin()
    if saved:
        set_random_state(saved[2])
    for step in range(saved[0] if saved else 0, STEPS):
        seen.append([next(batches)["x"].tolist() for _ in range(takes(step))])
        assert position.end_step()
        states.append((step + 1, position.state(), random_state()))
    position.close()
    return seen, states


def doubled(batch):
    batch["x"] = batch["x"] * 2
    return batch


@pytest.mark.parametrize("takes", [1, 2])
@pytest.mark.parametrize("count", [0, 1, 2])
@pytest.mark.parametrize("kind", [across, within])
def test_a_resume_after_any_step_gets_the_same_batches(kind, count, takes, monkeypatch):
    monkeypatch.delattr(collections.Counter, "total")  # as in Python 3.9
    run = partial(train, lambda loader: kind(loader, count, doubled), lambda _: takes)
    seen, states = run()
    assert [state["ahead"]["exact"] for _, state, _ in states[1:]] == [True] * (STEPS - 1)
    for saved in states:
        if saved[1]["ahead"]["exact"]:
            assert run(saved)[0] == seen[saved[0] :], saved[0]


@pytest.mark.parametrize(
    ("prepare", "takes", "exact"),
    [
        (lambda batch: {"x": batch["x"].mul_(2)}, lambda _: 1, False),
        (doubled, lambda step: 1 + (step == 8), False),
        (doubled, lambda step: 1 + step % 3, None),
    ],
)
def test_what_cannot_be_replayed_is_lost_or_unknown(prepare, takes, exact):
    assert train(lambda loader: across(loader, 1, prepare), takes)[1][-1][1]["ahead"]["exact"] is exact
