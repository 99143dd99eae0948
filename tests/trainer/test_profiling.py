"""A profile of a real training: what its regions cover, that Perfetto opens it, and how a trace of a GPU is read."""

import gzip
import json

import pytest
import torch

from ciuic.formats.protocol.profile import read_profiles, trace_of
from ciuic.trainer.profiling.parts import Parts
from ciuic.trainer.profiling.summary import summarise
from tests.trainer.conftest import benches
from tests.trainer.perfetto import opened


@pytest.fixture(scope="module")
def trained(tmp_path_factory, warm, corpus):
    """A run with a profile of its steps 10 to 12, with a save and an evaluation in it."""
    run = benches(tmp_path_factory.mktemp("profiled"), warm, corpus)(
        run={"steps": 16},
        profile={"at_steps": [8], "steps": 3, "ranks": [0, 1]},
        checkpoint={"interval_steps": 11},
        data={"evaluate_interval_steps": 10},
    )
    run.train()
    return run


@pytest.mark.train
def test_a_profile_says_where_the_time_of_real_steps_went(trained):
    run = trained
    [place] = run.run.attempt(1).profiles.iterdir()
    assert place.name == "g0001-step-000000010", "the step after the one that warms up"
    profiles = read_profiles(place)
    assert [item.rank for item in profiles] == [0, 1]
    for item in profiles:
        timing = item.timing
        assert timing is not None, item.error
        regions = {region.name: region.seconds for region in timing.regions}
        assert {"data", "forward", "backward", "agree", "optimizer", "settle", "evaluate", "save"} < set(
            regions
        )
        named = sum(seconds for name, seconds in regions.items() if name != "rest")
        assert named == pytest.approx(timing.covered * timing.step_s)
        assert timing.covered >= 0.95
        # The loop's own clock says no more than the profiler's: it leaves evaluation and save out.
        loops_s = sum(row["step_s"] for step, row in run.merged().items() if 10 <= step <= 12) / 3
        assert loops_s <= 1.1 * timing.step_s
        assert 0 < timing.exposed_s <= timing.comm_s < timing.step_s
        assert item.overhead is not None
        assert max(region.peak_bytes or 0 for region in timing.regions) > 0
        assert timing.operators[0].seconds > 0
        parts = {part.name: part.seconds for part in timing.parts}
        assert set(parts) == {"embedding", "attention", "dense", "experts", "head", "loss"}
        passes = sum(regions[name] for name in ("forward", "backward", "evaluate"))
        assert all(0 < seconds < passes for seconds in parts.values())
        assert sum(parts.values()) < passes
        trace = json.loads(gzip.decompress(trace_of(place, item.rank).read_bytes()))
        names = [event["name"] for event in trace["traceEvents"] if event.get("cat") == "user_annotation"]
        assert sum(name.startswith("ProfilerStep#") for name in names) == 3
    assert not list(place.glob("*.json.tmp")), "the raw trace is gone"
    assert {row["step"] for row in run.merged().values()} == set(range(1, 17))


@pytest.mark.train
@pytest.mark.slow
def test_perfetto_opens_the_trace_and_finds_the_regions_of_the_table_in_it(trained):
    [place] = trained.run.attempt(1).profiles.iterdir()
    [profile, _] = read_profiles(place)
    with opened(trace_of(place, 0)) as ask:
        assert ask("select name, value from stats where severity in ('error', 'data_loss') and value") == []
        steps = ask("select dur from slice where name glob 'ProfilerStep#*'")
        assert sum(length for [length] in steps) / len(steps) / 1e9 == pytest.approx(profile.timing.step_s)
        rows = ask("select name, count(*), sum(dur) from slice where name glob 'ciuic.*' group by name")
        [[attentions]] = ask("select count(*) from slice where name = 'part.attention'")
    assert attentions >= 3 * 2 * 2, "two layers, two micro-batches, three steps"
    found = {name.removeprefix("ciuic."): (count, length / 1e9 / 3) for name, count, length in rows}
    regions = {item.name: item.seconds for item in profile.timing.regions if item.name != "rest"}
    assert set(found) - {"other"} == set(regions)  # the table adds that region to the rest
    for name, seconds in regions.items():
        # A region that reaches over the end of the last step counts in the table only up to there.
        assert found[name][1] >= seconds - 1e-6, name
    assert found["forward"][1] == pytest.approx(regions["forward"], rel=1e-6)
    assert found["forward"][0] >= 3 * 2, "two micro-batches a step"


def event(cat, name, start, length, **args):
    return {"ph": "X", "cat": cat, "name": name, "ts": start, "dur": length, "tid": 1, "args": args}


def test_on_a_device_its_own_time_counts_and_communication_under_computation_is_covered():
    events = [
        event("user_annotation", "ProfilerStep#1", 0.0, 1e6),
        event("user_annotation", "ciuic.forward", 0.0, 3e5),
        event("user_annotation", "ciuic.backward", 3e5, 6e5),
        event("cpu_op", "aten::mm", 1e5, 1e3, **{"External id": 7}),
        event("cuda_runtime", "cudaLaunchKernel", 1e5, 10, correlation=1),
        event("cuda_runtime", "cudaLaunchKernel", 4e5, 10, correlation=2),
        # Started in the forward pass, run after it: it is the forward pass's work all the same.
        event("kernel", "gemm", 2e5, 4e5, correlation=1, **{"External id": 7}),
        event("kernel", "ncclDevKernel_AllReduce_Sum", 5e5, 3e5, correlation=2),
        {
            "ph": "i",
            "cat": "cpu_instant_event",
            "name": "[memory]",
            "ts": 4.5e5,
            "args": {"Device Type": 1, "Total Allocated": 1 << 20},
        },
    ]
    timing = summarise({"traceEvents": events})
    assert (timing.step_s, timing.device) == (pytest.approx(1.0), "cuda")
    found = {region.name: region for region in timing.regions}
    assert found["forward"].device_s == pytest.approx(0.4)
    assert found["backward"].device_s == pytest.approx(0.3)
    assert found["backward"].peak_bytes == 1 << 20
    assert found["rest"].seconds == pytest.approx(0.1)
    assert timing.comm_s == pytest.approx(0.3)
    assert timing.exposed_s == pytest.approx(0.2), "0.5 to 0.6 s lies under the product"
    assert [item.name for item in timing.operators] == ["aten::mm", "ncclDevKernel_AllReduce_Sum"]


def test_the_backward_pass_of_a_part_is_found_by_the_numbers_of_its_operators():
    def node(name, start, number):
        return event(
            "cpu_op",
            f"autograd::engine::evaluate_function: {name}",
            start,
            1e5,
            **{"Sequence number": number},
        )

    events = [
        event("user_annotation", "ProfilerStep#1", 0.0, 1e6),
        event("user_annotation", "part.attention", 0.0, 1e5),
        event("user_annotation", "part.experts", 2e5, 1e5),
        event("cpu_op", "aten::mm", 1e4, 1e3, **{"Sequence number": 5}),
        event(
            "cpu_op", "aten::view", 5e4, 1e3, **{"Sequence number": 6}
        ),  # makes no node: the number is the next one's
        event("cpu_op", "aten::mm", 2.1e5, 1e3, **{"Sequence number": 6}),
        event("cpu_op", "aten::sum", 4e5, 1e3, **{"Sequence number": 7}),
        node("SumBackward0", 5e5, 7),
        node("MmBackward0", 6e5, 6),
        node("MmBackward0", 7e5, 5),
        node("MmBackward0", 8e5, 5),
    ]
    found = {part.name: part.seconds for part in summarise({"traceEvents": events}).parts}
    assert found == {"attention": pytest.approx(0.3), "experts": pytest.approx(0.2)}


def test_what_is_compiled_gets_no_ranges_and_all_hooks_go_with_the_profile():
    layer = torch.nn.ModuleDict({"mlp": torch.nn.Linear(2, 2)})
    plain = torch.nn.ModuleDict({"mlp": torch.nn.Linear(2, 2)})
    network = torch.nn.ModuleDict(
        {"lm_head": torch.nn.Linear(2, 2), "layers": torch.nn.ModuleList([layer, plain])}
    )
    layer._compiled_call_impl = layer._call_impl  # as its compile() does, which would load torch's compiler
    parts = Parts(network)
    hooked = [place for place, module in network.named_modules() if module._forward_hooks]
    assert hooked == ["lm_head", "layers.1.mlp"]
    parts.close()
    assert not [place for place, module in network.named_modules() if module._forward_hooks]


def test_a_trace_without_a_step_is_refused():
    with pytest.raises(ValueError, match="no step"):
        summarise({"traceEvents": []})
