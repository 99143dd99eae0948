"""What changes in a training's objects is restored in new ones, or named."""

import collections
import copy
import enum
import io
import time
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch

from ciuic_hook.shared.verification.tensors import sample
from ciuic_hook.verification import optimizers
from ciuic_hook.verification.optimizers import Optimizers, changed_settings
from ciuic_hook.verification.reachable import Reachable
from ciuic_hook.verification.state import State, names


class Pair(NamedTuple):
    first: object
    second: object


Stage = enum.Enum("Stage", "EARLY LATE")


def begun(owner):
    state = State(lambda data: Reachable({"owner": owner}, (), data))
    state.begin()
    return state


def restart(state, owner):
    """The new state, what is lost, and what the user has changed."""
    torch.save(state.record(), file := io.BytesIO())
    record, tensors = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    state = begun(owner)
    changed = state.continue_from(record, {}, 7)
    state.restore(record, tensors, "cpu", plain=True)
    return state, names(state.compare(record)[0]), names(changed)


def resume(initial, trained, edited=None):
    state = begun(first := SimpleNamespace(**copy.deepcopy(initial)))
    trained(first) if callable(trained) else vars(first).update(trained)
    second = SimpleNamespace(**(copy.deepcopy(initial) | (edited or {})))
    return second, *restart(state, second)[1:]


VALUES = [
    None,
    3,
    float("nan"),
    "text",
    np.float32(2),
    Stage.LATE,
    [],
    [1, 2],
    {1},
    collections.deque([torch.ones(1)], maxlen=2),
    collections.Counter("aab"),
    Pair(torch.zeros(2), [Pair(1, 2)]),
    {"a": torch.arange(3), (1, 2): {"b": None}},
    SimpleNamespace(a=[np.ones(2)]),
    torch.ones(2),
    torch.zeros(1).expand(2),
    torch.empty(0),
    np.arange(2.0),
]


@pytest.mark.parametrize("later", VALUES, ids=range(len(VALUES)))
def test_each_kind_of_value_replaces_each_other(later):
    for first in VALUES:
        owner, lost, changed = resume({"value": first}, {"value": copy.deepcopy(later)})
        assert (repr(owner.value), lost, changed) == (repr(later), [], []), first


def test_an_entry_of_a_defaultdict_keeps_what_only_its_factory_can_make():
    def count(owner):
        owner.metrics["accuracy"].total += 2

    metrics = collections.defaultdict(lambda: SimpleNamespace(total=0, device=torch.device("cpu")))
    owner, lost, _ = resume({"metrics": metrics}, count)
    assert (dict(owner.metrics), lost) == (
        {"accuracy": SimpleNamespace(total=2, device=torch.device("cpu"))},
        [],
    )


def test_a_change_of_one_value_that_no_sample_meets_is_restored():
    owner, lost, _ = resume({"queue": torch.zeros(100_000)}, lambda it: it.queue[5].fill_(1))
    assert (owner.queue.sum(), lost) == (1, [])


def test_constant_tensors_are_sampled_once_and_a_hidden_write_is_still_restored(monkeypatch):
    def make():
        return SimpleNamespace(table={at: torch.full((2, 500), float(at)).t() for at in range(50)})

    state, sampled = begun(first := make()), []
    monkeypatch.setattr("ciuic_hook.verification.state.sample", lambda it: sampled.extend(it) or sample(it))
    assert state.record()[0]["samples"] == sample(Reachable({"owner": first}).tensors)
    assert sampled == []
    first.table[3].data[0, 1] = first.table[7].numpy()[0, 1] = -1
    state.record()
    assert [path[-1] for path in sampled] == [3, 7]
    assert restart(state, second := make())[1] == []
    assert all(map(torch.equal, first.table.values(), second.table.values()))


def test_what_changed_in_an_earlier_start_is_still_restored():
    owners = [SimpleNamespace(stage=0, mean=torch.zeros(2)) for _ in range(3)]
    state = begun(owners[0])
    owners[0].stage, owners[0].mean = 2, torch.ones(2)
    for owner in owners[1:]:
        state, lost, changed = restart(state, owner)
        assert (owner.stage, owner.mean.sum(), lost, changed) == (2, 2, [], [])


def test_the_users_changes_stay():
    initial = {"beta": 0.1, "decaying": 1.0, "options": {"count": 0, "folder": "a"}}
    edited = {"beta": 0.2, "decaying": 2.0, "options": {"count": 0, "folder": "b"}}
    owner, lost, changed = resume(initial, {"decaying": 0.5, "options": {"count": 5, "folder": "a"}}, edited)
    assert vars(owner) == edited | {"options": {"count": 5, "folder": "b"}}
    assert (lost, sorted(changed)) == ([], ["owner.beta", "owner.decaying"])


def test_timers_and_requests_to_stop_are_left_alone():
    initial = {"t0": 0.0, "elapsed": 0.0, "got_sigterm": False, "_last_loaded_step": -1, "timestep": 0.0}
    trained = dict(zip(initial, (time.time(), 9.5, True, 7, 0.5), strict=True))
    owner, lost, _ = resume(initial, trained)
    assert (vars(owner), lost) == (initial | {"timestep": 0.5}, [])


def test_a_timer_beside_a_restored_counter_starts_again():
    old = time.time() - 100
    owner, lost, _ = resume({"calls": 0, "t0": None}, {"calls": 3, "t0": old})
    assert (owner.calls, lost) == (3, [])
    assert owner.t0 >= old + 100


@pytest.mark.parametrize("made", [io.StringIO(), memoryview(b""), iter(())])
def test_no_flag_claims_that_something_lost_exists(made):
    owner, lost, _ = resume({"ready": False, "made": None}, {"ready": True, "made": made})
    assert vars(owner) == {"ready": False, "made": None}
    assert "owner.ready" in lost


def test_a_name_never_quotes_a_key():
    assert resume({"cache": {}}, {"cache": {"a private prompt": memoryview(b"")}})[1] == ["owner.cache"]


@pytest.mark.parametrize("kind", ["LinearLR", "CosineAnnealingLR", "LambdaLR"])
def test_a_schedule_continues_from_a_new_rate(kind):
    def made(rate, steps):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=rate)
        argument = {"LinearLR": 0.5, "CosineAnnealingLR": 9, "LambdaLR": lambda step: 0.9**step}[kind]
        pair = optimizer, getattr(torch.optim.lr_scheduler, kind)(optimizer, argument)
        for item in pair * steps:
            item.step()
        return pair, Optimizers(pair[:1], pair[1:])

    (old, saved), (new, live) = made(0.1, 3), made(0.4, 0)
    settings = saved.settings(), live.settings()
    for target, source in zip(new, old, strict=True):
        target.load_state_dict(source.state_dict())
    live = Optimizers(new[:1], new[1:])
    assert (live.compare(saved.record()), changed_settings(*settings)) == ([], ["learning rate"])
    live.keep_changes(*settings)
    for item in new:
        item.step()
    assert live.rates() == pytest.approx(made(0.4, 4)[1].rates())


def test_unusual_tensors_are_passed_over():
    odd = {
        "lazy": torch.nn.LazyLinear(1),
        "sparse": torch.eye(2).to_sparse(),
        "meta": torch.ones(1, device="meta"),
    }
    owner, lost, _ = resume(odd, {"calls": 1})
    assert (owner.calls, lost) == (1, [])


def test_a_buffer_that_the_program_has_yet_to_register_is_registered():
    owner, lost, _ = resume(
        {"layer": torch.nn.ReLU()}, lambda it: it.layer.register_buffer("mask", torch.ones(1))
    )
    assert (list(owner.layer.state_dict()), lost) == (["mask"], [])


def test_a_value_that_the_program_draws_anew_is_restored_unless_a_user_may_have_changed_it():
    record = begun(SimpleNamespace(factor=0.25)).record()
    for by_user, expected in ((True, 0.75), (False, 0.25)):
        state, own = begun(owner := SimpleNamespace(factor=0.75)), copy.deepcopy(record[0])
        state.continue_from(own, {}, 7, by_user=by_user)
        state.restore(own, {}, "cpu", plain=True)
        assert owner.factor == expected


def test_a_lazy_layer_keeps_the_parameters_that_its_optimizer_has():
    models = [torch.nn.Sequential(torch.nn.LazyLinear(1)) for _ in range(2)]
    state, weight = begun(models[0]), models[1][0].weight
    models[0](torch.ones(2))
    models[1].load_state_dict(models[0].state_dict())
    record = state.record()[0]
    (state := begun(models[1])).continue_from(record, {}, 1)
    state.restore(record, {}, "cpu", plain=True)
    assert (models[1][0].weight is weight, state.compare(record)) == (True, ([], []))


def test_a_hook_that_shares_a_variable_with_a_running_function_is_lost():
    state, scale = begun(first := SimpleNamespace(layer=torch.nn.ReLU())), 1
    first.layer.register_forward_hook(lambda *given: given[2] * scale)
    assert "owner.layer" in restart(state, SimpleNamespace(layer=torch.nn.ReLU()))[1]


def test_settings_that_a_load_turns_from_a_tuple_into_a_list_are_the_same():
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(1))])
    record = Optimizers([optimizer], []).record()
    for betas, lost in (([0.9, 0.999], []), ([0.9, 0.99], ["optimizer"])):
        optimizer.param_groups[0]["betas"] = betas
        assert Optimizers([optimizer], []).compare(record) == lost


def test_a_list_that_leaks_bytes_is_named_and_not_copied():
    state = begun(owner := SimpleNamespace(kept=[]))
    owner.kept += [bytes([number]) * (1 << 20) for number in range(17)]
    torch.save(state.record(), file := io.BytesIO())
    assert file.tell() < 1 << 16
    assert restart(state, SimpleNamespace(kept=[]))[1] == ["owner.kept"]


@pytest.mark.parametrize(
    ("clears", "stored"), [(lambda _: True, [1, 0, 0, 0]), (lambda step: step == 2, [1] * 4)]
)
@pytest.mark.parametrize("large", [False, True])
def test_gradients_count_until_the_loop_is_seen_to_clear_them(monkeypatch, clears, stored, large):
    monkeypatch.setattr(optimizers, "_SMALL", 0 if large else 100)
    optimizer = torch.optim.SGD([weight := torch.nn.Parameter(torch.ones(2))])
    gradients, found = optimizers.Gradients([optimizer]), []
    for step in range(4):
        gradients.begin_step()
        if clears(step):
            optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()
        found.append(gradients.unchecked() or len(gradients.state_dict()))
    assert found == ([["accumulated gradients"], *stored[1:]] if large else stored)


def test_a_data_set_with_a_generator_for_each_sample_is_not_checked():
    def data():
        made = torch.utils.data.TensorDataset(torch.zeros(100))
        made.draws, made.labels = [np.random.default_rng(seed) for seed in range(100)], list(range(100))
        return made

    record, _ = begun(data()).record()
    assert [names(paths) for paths in begun(data()).compare(record)] == [[], ["owner.draws"]]
