"""The agreement on the step at which to save."""

import itertools
import random
import sys
from types import SimpleNamespace

import pytest

from ciuic_progress import NullPage, StopFlag, _Callback, _StopVote


class Store(dict):
    """The operations of torch's store that the vote uses."""

    def add(self, key, amount):
        self[key] = self.get(key, 0) + amount
        return self[key]

    def compare_set(self, key, expected, desired):
        if self.get(key, b"") == expected.encode():
            self[key] = desired.encode()
        return self[key]


@pytest.mark.parametrize("skew", [1, 2, 5])
def test_all_ranks_stop_at_one_step_whenever_they_hear_and_however_far_apart_they_run(monkeypatch, skew):
    for seed, size in itertools.product(range(50), (2, 5)):
        chance, store = random.Random(seed), Store()
        distributed = SimpleNamespace(
            is_available=lambda: True,
            is_initialized=lambda: True,
            get_world_size=lambda size=size: size,
            distributed_c10d=SimpleNamespace(_get_default_store=lambda store=store: store),
        )
        monkeypatch.setitem(sys.modules, "torch.distributed", distributed)
        requests = [_StopVote("first") for _ in range(size)]
        hears, steps, running = [chance.randint(1, 9) for _ in requests], [0] * size, set(range(size))
        while ready := [rank for rank in sorted(running) if steps[rank] < min(steps) + skew]:
            rank = chance.choice(ready)
            steps[rank] += 1
            assert steps[rank] < 1000
            if steps[rank] >= hears[rank] and requests[rank].reached(steps[rank]):
                running.remove(rank)
        assert (running, len(set(steps))) == (set(), 1)
        assert skew > 1 or steps[0] <= max(hears) + 1


def test_training_with_the_callback_goes_on_when_the_store_fails(monkeypatch, capsys):
    def lost():
        raise RuntimeError("connection reset")

    flag = StopFlag()
    flag.requested = True
    monkeypatch.setattr(StopFlag, "listen", lambda: flag)
    monkeypatch.setattr("ciuic_progress.page_from_environment", NullPage)
    monkeypatch.setattr("ciuic_progress._default_store", lost)
    callback = _Callback()
    control = SimpleNamespace(should_training_stop=False, should_save=False, should_evaluate=False)
    for step, event in enumerate(["on_train_begin", "on_step_end", "on_step_end"]):
        callback._handle(event, None, SimpleNamespace(global_step=step), control)
    assert (control.should_save, callback._page.read().step, callback._page.read().capabilities) == (
        False,
        2,
        0,
    )
    assert capsys.readouterr().err == "ciuic: saving on request is off: RuntimeError: connection reset\n"
