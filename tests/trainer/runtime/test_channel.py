"""Agreements take a number of steps that grows with the logarithm of the ranks, and are the same on all ranks."""

import json
import math
import shutil
from collections import Counter
from types import SimpleNamespace

import pytest

from ciuic.agent.diagnostics.flight_recorder import last_collectives
from ciuic.formats.protocol.evidence import WorkerEvidence
from ciuic.supervisor.core.detect.flight_recorder import Fault, findings
from ciuic.trainer.runtime import channel
from tests.trainer.runtime import programs
from tests.waiting import wait_for

pytestmark = pytest.mark.train

PROGRAMS = "tests.trainer.runtime.programs:"
SIZES = [*range(1, 70), 127, 128, 129, 1000, 1025, 4095, 4096]


def test_the_tree_counts_every_rank_once_and_connects_it_to_few():
    for size in SIZES:
        below = {rank: [rank] for rank in range(size)}
        peers = Counter()
        for members in channel.tree(size):
            below[members[0]] = [rank for member in members for rank in below.pop(member)]
            peers.update(dict.fromkeys(members, len(members) - 1))
        assert below == {0: list(range(size))}
        assert max(peers.values(), default=0) <= 3 * math.ceil(math.log2(size) / 2)


@pytest.mark.parametrize("size", [2, 5, 24, 128, 1000, 4096])
def test_the_hops_of_an_agreement_grow_with_the_logarithm(monkeypatch, size):
    """Each collective is charged what a ring takes, Gloo's slowest algorithm. Rank 0 is on every level."""
    hops = []

    def collective(*_, group, **__):
        hops.append(2 * (len(group) - 1))

    names = ("all_reduce", "broadcast", "broadcast_object_list", "gather_object")
    recording = SimpleNamespace(new_group=lambda ranks, **_: ranks, **dict.fromkeys(names, collective))
    recording.all_gather = lambda found, own, group: collective(
        [its.copy_(own) for its in found], group=group
    )
    monkeypatch.setattr(channel, "dist", recording)
    ranks = channel.Channel(0, size)
    for agree in (lambda: ranks.sums(1, 2), lambda: ranks.from_leader(1), lambda: ranks.merged(1, max)):
        hops.clear()
        agree()
        assert 0 < sum(hops) <= 12 * math.ceil(math.log2(size) / 2)


@pytest.mark.parametrize("size", [1, 6, *(pytest.param(n, marks=pytest.mark.slow) for n in (3, 5, 17, 22))])
def test_all_ranks_get_the_same_results(bench, size):
    run = programs.ranks_of(bench, size)
    found = programs.results(run, PROGRAMS + "agree")
    assert [its.pop("to_leader") for its in found] == [list(range(size))] + [[]] * (size - 1)
    assert found == [found[0]] * size
    whole, fraction, _ = map(float.fromhex, found[0].pop("sums"))
    assert whole == sum(range(size))
    assert fraction == pytest.approx(sum(0.1 * 7**rank for rank in range(size)), rel=1e-14)
    assert found[0] == {
        "leader": {"from": 0},
        "gather": ["x" * rank for rank in range(size)],
        "merged": " ".join(map(str, range(size))),
    }


@pytest.mark.parametrize("victim", [5, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 1, 4))])
def test_a_dead_rank_ends_the_agreement_on_all_others(bench, victim):
    generation = programs.start(programs.ranks_of(bench, 6), PROGRAMS + "die", victim=victim)
    assert generation.codes() == [9 if rank == victim else 1 for rank in range(6)]


@pytest.mark.parametrize("late", [5, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 2, 4))])
def test_the_flight_recorders_name_a_late_rank(bench, late):
    run = programs.ranks_of(bench, 6)
    generation = programs.start(run, PROGRAMS + "come_late", late=late)

    def once_all_wait():
        paths = [run.run.path / f"flight-{rank}" for rank in range(6)]
        if not all(path.exists() for path in paths):
            return None
        calls = [last_collectives(json.loads(path.read_bytes())) for path in paths]
        if any(all(call.done for call in its) for rank, its in enumerate(calls) if rank != late):
            return None
        return findings(WorkerEvidence(rank=rank, pid=1, collectives=its) for rank, its in enumerate(calls))

    try:
        first = wait_for(once_all_wait, what=generation.text)[0]
    finally:
        (run.run.path / "go").touch()
    programs.finish(run, generation)
    assert (first.fault, first.ranks) == (Fault.ABSENT, (late,))


@pytest.mark.slow
def test_a_tree_of_two_levels_trains_saves_and_resumes_on_the_device(gpu_bench):
    run = gpu_bench(
        world_size=5,
        run={"steps": 3},
        batch={"global_batch_size": 10, "adaptive": "balance", "patience": 1},
        checkpoint={"interval_steps": 2},
    )
    run.train()
    losses = run.losses()
    shutil.rmtree(run.run.checkpoint(3, 1, 1))
    assert "starting from step-000000002" in run.train().text()
    assert run.losses() == losses
