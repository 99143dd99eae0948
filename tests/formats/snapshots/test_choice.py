"""The choice of a snapshot, for every state of two snapshots with two ranks and two copies each."""

from dataclasses import replace
from itertools import product

import pytest

from ciuic.formats.checkpoints.manifest import Bounds, Manifest
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.choice import Criteria, Inventory, choose
from ciuic.formats.snapshots.records import Part, Search, Tier

NODES = ("a", "b")
COPIES = list(product((1, 2), (0, 1), NODES))  # step, rank, node
ANY = Criteria(before=(1, 2))


def part(step, rank, generation=1):
    manifest = Manifest(
        run="r", step=step, attempt=1, generation=generation, world_size=2, tokens=0, position=0, shards=(),
        skip_windows=((1, 2),),
    )  # fmt: skip
    name = checkpoint_name(step, 1, generation)
    return Part(name=name, rank=rank, node=NODES[rank], files=(f"f{rank}",), manifest=manifest)


def holding(parts, damaged=()):
    held, bad = (frozenset((one.name, one.files[0]) for one in group) for group in (parts, damaged))
    return Inventory(parts=tuple(parts), held=held, damaged=bad)


def test_every_combination_of_intact_damaged_and_absent_copies():
    parts = {(step, rank): part(step, rank) for step, rank, _ in COPIES}
    for states in product(("intact", "damaged", "absent"), repeat=len(COPIES)):
        state = dict(zip(COPIES, states, strict=True))
        inventories = {
            node: holding(
                [one for key, one in parts.items() if state[*key, node] != "absent"],
                [one for key, one in parts.items() if state[*key, node] == "damaged"],
            )
            for node in NODES
        }
        intact = {key: {node for node in NODES if state[*key, node] == "intact"} for key in parts}
        step = max((step for step in (1, 2) if intact[step, 0] and intact[step, 1]), default=0)
        search = choose(inventories, ANY, NODES)
        if not step:
            assert (search.found, bool(search.problem)) == (None, set(states) != {"absent"}), state
            continue
        assert search.found.manifest.step == step, state
        assert [set(search.found.holders[f"f{rank}"]) for rank in (0, 1)] == [
            intact[step, 0],
            intact[step, 1],
        ]
        own = all(NODES[rank] in intact[step, rank] for rank in (0, 1))
        assert search.found.tier is (Tier.MEMORY if own else Tier.PEER), state
        assert bool(search.problem) == any(state[key] == "damaged" for key in COPIES if key[0] >= step), state


@pytest.mark.parametrize(
    ("criteria", "chosen"),
    [
        ({}, (7, 1)),
        ({"before": (1, 2), "resumes": {(1, 2): 0}}, (7, 1)),
        ({"before": (1, 1)}, None),
        ({"resumes": {(1, 2): 5}}, (6, 2)),
        ({"resumes": {(1, 2): 5}, "bounds": Bounds(max_step=5)}, (5, 1)),
        ({"bounds": Bounds(max_step=6)}, (6, 2)),
        ({"bounds": Bounds(min_step=8)}, None),
        ({"since": (1, 2)}, (6, 2)),
        ({"newer_than": 6}, (7, 1)),
        ({"newer_than": 7}, None),
        ({"skip_windows": [(1, 2)]}, (7, 1)),
        ({"skip_windows": [(1, 2), (3, 4)]}, None),
    ],
)
def test_bounds_lineage_and_skip_windows(criteria, chosen):
    written = [(5, 1), (6, 1), (7, 1), (6, 2)]
    inventories = {"a": holding([part(step, rank, number) for step, number in written for rank in (0, 1)])}
    search = choose(inventories, Criteria(**{"before": (1, 3), **criteria}), NODES, taken=True)
    assert search.problem == ""
    assert (search.found and (search.found.manifest.step, search.found.manifest.generation)) == chosen


def test_a_torn_snapshot_is_no_problem_if_the_disk_has_the_one_before():
    inventories = {"a": holding([part(1, 0), part(1, 1), part(2, 0)])}
    assert choose(inventories, Criteria(before=(1, 2), newer_than=1), NODES) == Search()


@pytest.mark.parametrize("members", [("b", "a"), ("a",), ("a", "c")])
def test_other_members_mean_the_peer_tier(members):
    inventories = dict.fromkeys(NODES, holding([part(1, 0), part(1, 1)]))
    assert choose(inventories, ANY, members).found.tier is Tier.PEER


@pytest.mark.parametrize(("position", "allowed"), [(48, True), (56, True), (57, False), (64, False)])
def test_a_new_window_rules_out_only_snapshots_that_trained_on_it(position, allowed):
    taken = part(7, 0, 1)
    taken = replace(taken, manifest=replace(taken.manifest, position=position))
    assert Criteria(before=(1, 2), skip_windows=[(56, 64)]).allow(taken) == allowed
