"""Which iterators have a place of their own, and which of them have begun again after a resume."""

import collections
import io
import itertools
import random

import pytest
import torch
from tqdm import tqdm

from ciuic_hook.runtime.position import Position, follow
from ciuic_hook.verification.iterators import Iterators, Place

ITEMS = list(range(100, 107))
SAMPLER = torch.utils.data.DistributedSampler(ITEMS, 1, 0)


def epochs(start=0):
    for index in itertools.count(start):
        yield ITEMS[index % 7]


def rounds(start=0):
    yield from ITEMS[start % 7 :] if start % 7 else ()
    while True:
        yield from ITEMS


def lines(start=0):
    for line in itertools.islice(io.StringIO("\n".join(map(str, range(50)))), start, None):
        yield int(line)


def draws():
    generator = random.Random(0)
    while True:
        yield generator.random()


def samples(size):
    while True:
        index = random.randrange(size)
        yield ITEMS[index]


def forever(loader):
    while True:
        yield from loader


def numbered(loader):
    for _epoch in range(100):
        yield from loader


def with_epochs(loader):
    epoch = 0
    while True:
        SAMPLER.set_epoch(epoch)
        yield from loader
        epoch += 1


def reported(loader):
    for epoch in range(100):
        print(epoch)
        yield from loader


def counted(loader):
    for epoch in range(100):
        for batch in loader:
            yield epoch, batch


def mixed(loader):
    generator = random.Random(0)
    for batch in forever(loader):
        yield batch * generator.random()


@pytest.fixture
def loader():
    follow(torch.utils.data.DataLoader)
    loader = torch.utils.data.DataLoader(ITEMS)
    position = Position(lambda: loader)
    yield loader
    position.close()


def train(iterator, steps, record=None):
    """Whether it is found to have begun again, and the record after the last step."""
    iterators, found = Iterators({"it": iterator}), []
    iterators.continue_from(record or {})
    for step in steps:
        next(iterator)
        found += iterators.restarted(step)
    return found == ["it"], iterators.record({"it": Place(iterator)})


@pytest.mark.parametrize("saved", [1, 2, 7, 8, 9])
@pytest.mark.parametrize(
    "make",
    [
        epochs,
        lines,
        draws,
        itertools.count,
        lambda: iter(range(50)),
        lambda: itertools.cycle(ITEMS[:5]),
        lambda: map(str, enumerate(samples(7))),
        lambda: (item for _ in range(9) for item in ITEMS[:5]),
        lambda: forever(torch.utils.data.DataLoader(ITEMS)),
    ],
)
def test_an_iterator_that_begins_again_is_found(make, saved):
    found, record = train(make(), range(saved))
    assert not found
    assert train(make(), range(saved, saved + 2), record)[0]


@pytest.mark.parametrize("saved", [1, 2, 7, 9])
@pytest.mark.parametrize(
    "make", [epochs, lines, rounds, itertools.count, lambda start: iter(range(50)[start:])]
)
def test_one_that_the_program_has_advanced_is_not(make, saved):
    assert not train(make(saved), range(saved, saved + 3), train(make(0), range(saved))[1])[0]


@pytest.mark.parametrize(
    ("make", "has_state", "is_lost"),
    [
        (lambda _: samples(7), False, False),
        (forever, False, False),
        (lambda loader: iter(tqdm(forever(loader), file=io.StringIO())), False, False),
        (numbered, False, False),
        (with_epochs, False, False),
        (reported, True, False),
        (mixed, True, True),
        (counted, True, True),
        (lambda loader: enumerate(forever(loader)), True, True),
    ],
)
def test_the_loader_and_the_global_generators_are_restored_elsewhere(loader, make, has_state, is_lost):
    record = train(iterator := make(loader), range(9))[1]
    assert bool(Place(iterator).parts) is has_state
    assert train(make(loader), range(9, 11), record)[0] is is_lost


@pytest.mark.parametrize("make", [itertools.cycle, lambda loader: itertools.islice(loader, 3)])
def test_what_counts_within_a_pass_of_the_loader_is_lost(loader, make):
    assert Place(make(loader)).is_lost
    assert not Place(make(ITEMS)).is_lost
    assert not Place(itertools.islice(forever(loader), 3)).is_lost


@pytest.mark.parametrize("read", [next, lambda file: file.readline()])
def test_an_input_file_that_begins_again_is_found(tmp_path, read):
    (path := tmp_path / "lines").write_text(f"{'x' * 4000}\n" * 20)
    record = {}
    for steps in (range(9), range(9, 11)):
        with path.open() as file:
            iterators = Iterators({"file": file})
            iterators.continue_from(record)
            found = [name for step in steps if read(file) for name in iterators.restarted(step)]
            assert found == ["file"] * bool(record)
            record = iterators.record({"file": Place(file)})


def test_batches_that_were_read_ahead_to_the_end_of_a_pass_are_the_loaders(loader):
    def ahead(loader):
        while True:
            yield from collections.deque(loader)

    record = train(iterator := ahead(loader), range(9))[1]
    assert not Place(iterator).parts
    assert not train(ahead(loader), range(9, 11), record)[0]
