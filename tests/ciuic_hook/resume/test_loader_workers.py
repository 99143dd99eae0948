"""The random numbers of a loader's workers, after a resume at every step."""

import itertools
import pickle
import random
import sys
from functools import partial, partialmethod

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, dataloader

from ciuic_hook.runtime import workers
from ciuic_hook.runtime.position import Position, follow
from ciuic_hook.shared.training.global_generators import random_state, set_random_state

STEPS = 11  # an epoch has five
SHARED = random.Random(3)
pytestmark = pytest.mark.filterwarnings("ignore:.*(multi-threaded|worker processes)")


class Jitter:
    generator = None

    def __call__(self):
        self.generator = self.generator or torch.Generator().manual_seed(4)
        return torch.rand((), generator=self.generator).item()


class Augmented:
    def __init__(self):
        self.transforms, self.late = [Jitter()], None

    def __len__(self):
        return 10

    def __getitem__(self, index):
        self.late = self.late or np.random.default_rng(torch.utils.data.get_worker_info().seed)
        own = self.transforms[0](), self.late.random(), SHARED.random()
        return index, torch.rand(()).item(), random.random(), np.random.rand(), *own  # noqa: NPY002


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(Augmented().__getitem__, range(4))


@pytest.fixture
def hooked(monkeypatch):
    def install():
        kind = dataloader._MultiProcessingDataLoaderIter
        original = kind.__init__
        monkeypatch.setattr(kind, "__init__", partialmethod(lambda *it: workers.construct(original, *it)))
        follow(DataLoader)

    return install


def train(data, saved=None, *, context="fork", steps=STEPS, own=False, **options):
    """What each step got, and the state after it. It validates after every fourth step."""
    torch.manual_seed(0)
    workers.begin_training()
    options |= {"multiprocessing_context": context, "collate_fn": list}
    generator = torch.Generator().manual_seed(5) if own else None
    loader = DataLoader(data(), 2, shuffle=data is Augmented, generator=generator, **options)
    validation = DataLoader(range(2), **options)
    position, seen, states = Position(lambda: loader), [], []
    if saved:
        position.restore(saved[1])
        set_random_state(saved[2])
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for step in range(saved[0] if saved else 0, steps):
        seen.append((next(batches), step % 4 == 3 and list(validation), torch.rand(()).item()))
        states.append(pickle.dumps((step + 1, position.state(), random_state())))
    position.close()
    return seen, [*map(pickle.loads, states)]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (Augmented, {"num_workers": 2, "persistent_workers": True}),
        pytest.param(Augmented, {"num_workers": 3}, marks=pytest.mark.slow),
        pytest.param(
            Augmented, {"num_workers": 3, "persistent_workers": True, "own": True}, marks=pytest.mark.slow
        ),
        pytest.param(Augmented, {"num_workers": 1, "own": True}, marks=pytest.mark.slow),
        pytest.param(Stream, {"num_workers": 2}, marks=pytest.mark.slow),
    ],
)
def test_a_resume_after_any_step_gets_the_batches_of_a_run_alone(hooked, data, options):
    alone = train(data, **options)[0]
    hooked()
    seen, states = train(data, **options)
    assert seen == alone
    for saved in states[:-1]:
        again, later = train(data, saved, **options)
        assert again == alone[saved[0] :], saved[0]
        assert train(data, later[0], **options)[0] == again[1:], f"again after {saved[0]}"


@pytest.mark.slow
def test_workers_that_are_new_interpreters(hooked):
    hooked()
    run = partial(train, Augmented, context="spawn", steps=3, num_workers=2)
    seen, states = run()
    assert run(states[0])[0] == seen[1:]


def test_draws_for_an_abandoned_pass_of_persistent_workers_are_lost(hooked):
    hooked()
    loader = DataLoader(Augmented(), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    with (followed := workers.Workers()).expecting():
        batches = iter(loader)
    next(batches)
    assert followed.loses_draws
    list(batches)
    assert not followed.loses_draws


def test_workers_that_cannot_be_followed_are_left_to_torch(hooked, monkeypatch, capfd):
    """As with a torch whose iterator has other private names."""
    alone, follow = train(Augmented, num_workers=2, steps=6)[0], workers.Workers._follow
    hooked()
    monkeypatch.setattr("ciuic_hook.shared.log._failed", set())
    monkeypatch.setattr(workers.Workers, "_follow", lambda self, _, loader: follow(self, object(), loader))
    assert train(Augmented, num_workers=2, steps=6)[0] == alone
    assert capfd.readouterr().err.count("is off in process") == 1


def test_a_pass_that_was_replaced_unread_is_not_taken_for_the_training(hooked):
    """Lightning makes one before a resume, which a reference cycle may keep."""
    hooked()
    loader = DataLoader(range(8))
    position = Position(lambda: loader)
    _unread, batches = iter(loader), iter(loader)
    assert [next(batches).item(), next(batches).item(), position.state()["count"]] == [0, 1, 2]
    position.close()


def test_a_pass_that_was_left_ends_although_its_start_has_left_a_traceback(hooked):
    """As the first start of workers may."""
    frames = []

    class Loader(DataLoader):
        def _get_iterator(self):
            frames.append(sys._getframe())
            return super()._get_iterator()

    hooked()
    loader = Loader(range(8))
    position = Position(lambda: loader)
    assert len(list(itertools.islice(loader, 3))) == 3
    next(batches := iter(loader))
    assert (position.state()["count"], position.running) == (1, batches)
    position.close()


def test_a_frameworks_own_pass_counts_although_an_earlier_one_is_still_open(hooked):
    """As after an epoch with Lightning's `limit_train_batches`."""
    hooked()
    loader, in_use = DataLoader(range(8)), []
    position = Position(lambda: loader, lambda: in_use)
    assert len(list(itertools.islice(_left := iter(loader), 3))) == 3
    in_use.append(iter(loader))
    next(in_use[0])
    assert position.state()["count"] == 1
    position.close()
