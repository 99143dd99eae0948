"""The sizes that a run can continue on, against an enumeration of all ways to cut its batch."""

from itertools import product

import pytest

from ciuic.config import RunConfig
from ciuic.config.job_sizes import choice
from ciuic.config.job_sizes.choice import Rejected, Resources, Shape, smaller_shapes
from ciuic.config.job_sizes.split import largest_pass, passes, shares
from ciuic.config.memory.capacity import GIB, USABLE_GPU
from ciuic.config.memory.estimate import ModelFacts, estimate_from
from ciuic.messages import code_of

FACTS = ModelFacts(vocabulary=32_000, packed=False, settings={})
LARGE = {"hidden_size": 2048, "intermediate_size": 8192, "layers": 12, "dense_layers": 12}


def config(nodes=4, least=1, total=16, micro=4, *, job=(), batch=(), **sections) -> RunConfig:
    return RunConfig.model_validate(
        {
            "job": {"executor": "slurm", "nodes": nodes, "min_nodes": least, **dict(job)},
            "batch": {"global_batch_size": total, "micro_batch_size": micro, **dict(batch)},
            **sections,
        }
    )


def on_gpus(nodes=4, total=32, micro=8, **job) -> RunConfig:
    return config(
        nodes,
        total=total,
        micro=micro,
        job={"gpus_per_node": 1, **job},
        batch={"sequence_length": 512},
        model=LARGE,
        deepspeed={"zero_stage": 3},
    )


def need(full: RunConfig, nodes: int, micro: int):
    job, batch = {"nodes": nodes}, {"micro_batch_size": micro}
    changed = {"job": full.job.model_copy(update=job), "batch": full.batch.model_copy(update=batch)}
    return estimate_from(full.model_copy(update=changed), FACTS)


def outcomes(full: RunConfig, resources: Resources) -> dict[int, int | str]:
    """Nodes → the micro-batch, or the code of the reason against them."""
    return {
        item.nodes: item.micro_batch if isinstance(item, Shape) else code_of(item.why)
        for item in smaller_shapes(full, full.job.nodes, resources)
    }


def test_every_batch_is_cut_into_the_fewest_passes_that_keep_the_limit():
    for ranks, extra, limit in product(range(1, 10), range(40), range(1, 7)):
        total = ranks + extra
        counts = shares(total, ranks)
        assert (len(counts), sum(counts)) == (ranks, total)
        assert max(counts) - min(counts) <= 1
        sizes = {steps: -(-max(counts) // steps) for steps in range(1, min(counts) + 1)}
        allowed = max(limit, min(sizes.values()))
        assert allowed == limit or (limit, allowed) == (1, 2)
        steps = passes(total, ranks, limit)
        assert largest_pass(total, ranks, limit) == sizes[steps] <= allowed
        if allowed == limit:
            assert steps == min(count for count, size in sizes.items() if size <= limit)


def test_without_known_memory_every_size_is_possible_that_needs_no_larger_pass():
    for nodes, per_node, micro, steps, experts in product(range(1, 7), (1, 2), (1, 2, 4), (1, 3), (1, 2, 4)):
        total = nodes * per_node * micro * steps
        for least, usable in product(range(nodes + 1), repeat=2):
            full = config(
                nodes,
                least,
                total,
                micro,
                job={"ranks_per_node": per_node},
                deepspeed={"expert_parallel": experts},
            )
            found = [item for item in smaller_shapes(full, usable, Resources()) if isinstance(item, Shape)]
            assert [item.nodes for item in found] == [
                count
                for count in reversed(range(nodes))
                if 0 < least <= count <= usable
                and count * per_node % experts == 0
                and (micro > 1 or total % (count * per_node) == 0)
            ]
            assert all(item.micro_batch <= micro and not item.checked for item in found)


def test_a_size_is_possible_exactly_if_some_micro_batch_fits():
    full, seen = on_gpus(), set()
    least = need(full, 4, 8).device.total / USABLE_GPU
    for gpu in (int(least * factor) for factor in (1.001, 1.1, 1.2, 1.4, 1.8, 2.5, 4)):
        found = outcomes(full, Resources(gpu=gpu, model=FACTS))
        for nodes in (3, 2, 1):
            sizes = {largest_pass(32, nodes, limit) for limit in range(1, 9)}
            fitting = {size for size in sizes if need(full, nodes, size).device.total <= USABLE_GPU * gpu}
            got = found.get(nodes, "shapes.gpu")
            assert got in (fitting or {"shapes.gpu"})
            assert got == max(sizes) or max(sizes) not in fitting
            seen.add("none" if not fitting else "largest" if got == max(sizes) else "smaller")
    assert seen == {"none", "smaller", "largest"}


def test_the_search_through_a_large_job_takes_few_estimates(monkeypatch):
    full, calls = on_gpus(512, total=512, micro=1), []
    gpu = int(need(full, 256, 1).device.total / USABLE_GPU) + 1
    monkeypatch.setattr(choice, "estimate_from", lambda *given: calls.append(given) or estimate_from(*given))
    *found, last = smaller_shapes(full, 512, Resources(gpu=gpu, model=FACTS))
    assert [item.nodes for item in found if isinstance(item, Shape)] == [256]
    assert isinstance(last, Rejected)
    assert (last.nodes, last.final, len(calls)) == (128, True, 4)


def test_what_needs_no_more_than_the_full_size_fits_whatever_the_estimate_says():
    full = on_gpus()
    micro = outcomes(full, Resources(gpu=1, model=FACTS))[3]
    assert need(full, 3, micro).device.total <= need(full, 4, 8).device.total


def test_host_memory_limits_gpu_and_cpu_jobs():
    for gpus in (0, 1):
        full = on_gpus(gpus_per_node=gpus)
        host = need(full, 2, 1).node
        found = outcomes(full, Resources(gpu=1000 * GIB, host=host, model=FACTS))
        assert isinstance(found[2], int)
        assert found[1] == "shapes.host"


@pytest.mark.parametrize(
    ("changes", "known", "three"),
    [
        ({"micro": 1}, True, 2),
        ({"micro": 1}, False, "shapes.above_configured"),
        ({"micro": 1, "batch": {"max_micro_batch_size": 1}}, True, "shapes.above_limit"),
        ({"total": 12, "micro": 1}, False, 1),
        ({"total": 12, "micro": 1, "batch": {"adaptive": "grow"}}, False, "shapes.above_configured"),
        ({}, False, 3),
        ({"batch": {"adaptive": "grow"}}, False, 4),
        (
            {"deepspeed": {"inline": {"zero_optimization": {"zero_hpz_partition_size": 2}}}},
            False,
            "shapes.group",
        ),
        ({"deepspeed": {"inline": {"gradient_accumulation_steps": 1}}}, False, "shapes.fixed_batch"),
    ],
)
def test_three_of_four_nodes(changes, known, three):
    resources = Resources(host=1000 * GIB, model=FACTS) if known else Resources()
    assert outcomes(config(**changes), resources)[3] == three
