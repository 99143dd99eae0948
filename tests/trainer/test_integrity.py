"""Replays and cross-checks on real ranks, with faults injected into torch."""

import re
import signal
from itertools import product

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.protocol.integrity import Kind, Report
from tests.matrix import cases

pytestmark = pytest.mark.train
STAGES = [1, 2, 3]
CHECKED = {"cross_check_interval_steps": 2}


def settings(stage, **numerics):
    return {
        "precision": {"dtype": "bf16"},
        "deepspeed": {"zero_stage": stage},
        "batch": {"global_batch_size": 12},
        "numerics": numerics,
        "run": {"steps": 6},
    }


def fault(run, kind, step=3, ranks="1"):
    value = f"{kind} {step} RANK={ranks} {run.run.path / 'fault'}"
    return {"CIUIC_TEST_BEFORE": "import tests.end_to_end.faults", "FAULT": value}


def reports(run):
    return [found for row in run.merged().values() for found in Report.find_all(row.get("integrity", ""))]


def fatal(run, **variables):
    generation = run.start(**variables)
    assert set(generation.codes()) == {65}, generation.text()
    ((report,),) = {Report.find_all(page.read().exception["text"]) for page in generation.pages}
    return report


def outcome(run):
    """The numbers of every step, and each rank's random state at the end."""
    import torch

    files = sorted(manifest.directories(run.run)[0].glob("rank-*.pt"))
    states = [torch.load(file, weights_only=False)["random"] for file in files]
    assert len(states) == run.world_size
    keys = ("loss", "grad_norm", "val_loss", "positions", "router_violation", "loss_scale")
    return (
        [[row.get(key) for key in keys] for row in run.merged().values()],
        [[state[name].tolist() for name in ("torch", "cuda") if name in state] for state in states],
    )


DROPOUT = """
import torch
def drop(module, inputs, output):
    if isinstance(module, torch.nn.Embedding):
        return torch.nn.functional.dropout(output, 0.1, module.training)
torch.nn.modules.module.register_module_forward_hook(drop)
"""


@pytest.mark.parametrize(
    ("stage", "kind"),
    cases(product(STAGES, ["flip", "flip-backward", "flip-gradient"]), default=[(3, "flip-backward")]),
)
def test_a_bit_flip_is_replayed_and_leaves_no_trace(bench, stage, kind):
    sections = settings(stage, watch_gradients=kind == "flip-gradient")
    healthy, run = bench("healthy", **sections), bench(**sections)
    healthy.train(CIUIC_TEST_BEFORE=DROPOUT)
    variables = fault(run, kind)
    run.train(**variables | {"CIUIC_TEST_BEFORE": DROPOUT + variables["CIUIC_TEST_BEFORE"]})
    assert reports(run) == [Report(Kind.TRANSIENT, 3, (1,))]
    assert outcome(run) == outcome(healthy)


@pytest.mark.slow
def test_a_flip_in_an_unwatched_gradient_blames_no_rank(bench):
    run = bench(**settings(2))
    run.train(**fault(run, "flip-gradient"))
    assert reports(run) == [Report(Kind.TRANSIENT, 3)]


EVIDENCE = {
    "poison": Kind.FOLLOWS_DATA,
    "nan": Kind.FOLLOWS_RANK,
    "nan-backward": Kind.FOLLOWS_RANK,
    "flip-weight": Kind.IN_WEIGHTS,
}


@pytest.mark.parametrize(("stage", "kind"), cases(product(STAGES, EVIDENCE), default=[(1, "nan-backward")]))
def test_a_failure_that_recurs_is_traced(bench, stage, kind):
    run = bench(world_size=3, **settings(stage))
    assert fatal(run, **fault(run, kind)) == Report(EVIDENCE[kind], 3, (1,))


@pytest.mark.parametrize("stage", cases(STAGES, default=[2]))
def test_skip_drops_poisoned_data_as_it_does_without_a_replay(bench, stage):
    runs = [bench(str(replay), **settings(stage, on_nan="skip", replay=replay)) for replay in (True, False)]
    for run in runs:
        run.train(**fault(run, "poison"))
        assert [step for step, row in run.merged().items() if "dropped" in row] == [3]
    assert outcome(runs[0]) == outcome(runs[1])


@pytest.mark.slow
def test_skip_drops_no_data_for_a_faulty_rank(bench):
    run = bench(**settings(2, on_nan="skip"))
    assert fatal(run, **fault(run, "nan")) == Report(Kind.FOLLOWS_RANK, 3, (1,))


@pytest.mark.parametrize(
    ("stage", "kind"),
    cases(product(STAGES, ["wrong", "wrong-backward", "noise"]), default=[(3, "wrong-backward")]),
)
def test_the_majority_names_a_rank_that_is_slightly_wrong(bench, stage, kind):
    run = bench(world_size=3, **settings(stage, **CHECKED))
    assert fatal(run, **fault(run, kind, ranks="0")) == Report(Kind.MISMATCH, 5, (0,), verified=2)


@pytest.mark.slow
def test_sharded_experts_do_not_spread_the_blame(bench):
    sections = settings(2, cross_check="alert", **CHECKED) | {
        "batch": {},
        "deepspeed": {"zero_stage": 2, "expert_parallel": 4},
    }
    run = bench(world_size=4, **sections)
    run.train(**fault(run, "wrong"))
    assert reports(run)[0] == Report(Kind.MISMATCH, 5, (1,), verified=2)


@pytest.mark.slow
def test_the_verified_checkpoint_outlasts_retention_and_a_restart(bench):
    sections = settings(2, cross_check="replace", cross_check_interval_steps=4) | {"run": {"steps": 20}}
    run = bench(
        world_size=3, **sections, checkpoint={"interval_steps": 1, "keep_last": 2, "background": False}
    )
    for step in (9, 13):
        assert fatal(run, **fault(run, "wrong", 5)) == Report(Kind.MISMATCH, step, (1,), verified=4)
        assert [int(path.name.split("-")[1]) for path in manifest.directories(run.run)] == [
            step - 1,
            step - 2,
            4,
        ]


@pytest.mark.parametrize(
    ("kind", "ranks", "found"),
    cases(
        [
            ("noise", "0,1", (Kind.IRREPRODUCIBLE,)),
            ("noise-backward", "0,1", (Kind.FORWARD_ONLY,)),
        ],
        default=[("noise", "0,1", (Kind.IRREPRODUCIBLE,))],
    ),
)
def test_without_proof_no_node_is_replaced(bench, kind, ranks, found):
    run = bench(**settings(2, cross_check="replace", **CHECKED))
    run.train(**fault(run, kind, 1, ranks))
    assert tuple(report.kind for report in reports(run)) == found


ONE_PASS = {"batch": {"global_batch_size": 4}}
VARIANTS = {
    "plain": {},
    "fp32": {"precision": {"dtype": "fp32"}, **ONE_PASS},
    "offload": {"deepspeed": {"offload_optimizer": True}, **ONE_PASS},
    "recompute": {"memory": {"recompute": "all", "loss_chunk_tokens": 16}, "model": {"mtp_loss_weight": 0.3}},
    "routers": {
        "model": {"router_bias_speed": 0.01, "balance_loss_weight": 0.01},
        "optimizer": {"name": "muon"},
    },
    "indexer": {"model": {"family": "deepseek_v32"}},
    "experts": {"deepspeed": {"expert_parallel": 2}},
    "fp8": {"precision": {"dtype": "fp8", "fp8_emulate": True}},
    "fp16": {"precision": {"dtype": "fp16"}},
    "compiled": {"model": {"compile_layers": True}},
}
ON_CPU = [
    ("bench", stage, name)
    for stage, name in product(STAGES, VARIANTS)
    if name not in {"fp16", "compiled"} and (stage, name) != (1, "experts")
]
ON_GPU = list(product(["gpu_bench"], STAGES, ["plain", "offload", "fp16"]))


@pytest.mark.parametrize(
    ("device", "stage", "variant"),
    cases(
        [*ON_CPU, *ON_GPU, ("bench", 0, "fp32"), ("bench", 3, "compiled")],
        default=[("gpu_bench", 3, "plain")],
    ),
)
@pytest.mark.timeout(900)  # compiling with an empty cache takes minutes
def test_checks_change_neither_the_numbers_nor_the_random_state(request, device, stage, variant):
    outcomes = []
    for mode in ("off", "replace"):
        sections = settings(stage, cross_check=mode, **CHECKED)
        for name, keys in VARIANTS[variant].items():
            sections[name] = sections.get(name, {}) | keys
        run = request.getfixturevalue(device)(mode, **sections)
        text = run.train(CIUIC_TEST_BEFORE="" if variant == "compiled" else DROPOUT).text()
        outcomes.append(outcome(run))
    assert re.findall(r"cross-check passed at step (\d+)", text) == ["2", "4", "6"], text
    assert not reports(run)
    assert "uncompiled" not in text
    assert device == "bench" or not run.trace().count("hazard")
    assert outcomes[0] == outcomes[1]


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "dtype"), [(1, "bf16"), (2, "fp16"), (3, "bf16")])
def test_a_replay_on_the_simulated_device(gpu_bench, stage, dtype):
    sections = settings(stage) | {"precision": {"dtype": dtype}}
    healthy, flipped, poisoned = (gpu_bench(name, **sections) for name in ("healthy", "flipped", "poisoned"))
    healthy.train()
    flipped.train(**fault(flipped, "flip"))
    assert reports(flipped) == [Report(Kind.TRANSIENT, 3, (1,))]
    assert outcome(flipped) == outcome(healthy)
    assert fatal(poisoned, **fault(poisoned, "poison")) == Report(Kind.FOLLOWS_DATA, 3, (1,))


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("stage", STAGES)
def test_a_thousand_healthy_checks_find_nothing(bench, stage):
    sections = settings(stage, cross_check_interval_steps=1) | {
        "run": {"steps": 1000},
        "batch": {"global_batch_size": 6},
    }
    run = bench(
        world_size=3, **sections, checkpoint={"interval_steps": 500}, data={"evaluate_interval_steps": 0}
    )
    unlimited = "from ciuic.trainer.integrity.cross_check import log; log.info = lambda *line: print(line, flush=True)"
    assert run.train(CIUIC_TEST_BEFORE=unlimited).text().count("cross-check passed") == 1000 * run.world_size
    assert not reports(run)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [12, 10_000])
def test_by_default_only_a_run_that_can_afford_it_is_checked(bench, steps):
    generation = bench(run={"steps": steps}).start()
    generation.until(lambda page: page.step >= 11)
    if steps > 12:
        generation.signal(signal.SIGUSR1)
    generation.codes()
    assert ("cross-check passed at step 10 " in generation.text()) == (steps > 12)
    assert ("no cross-check in so short a run" in generation.text()) == (steps == 12)


@pytest.mark.slow
def test_a_flipped_bit_in_a_copy_of_the_weights_condemns_no_node(bench):
    run = bench(world_size=3, **settings(2, cross_check="replace", **CHECKED))
    run.train(**fault(run, "flip-mantissa", 4))
    assert reports(run) == [Report(Kind.MISMATCH_ONCE, 4, (1,), verified=2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "stage", "kind", "found"),
    [
        (2, 2, "nan", Kind.ANY_DATA),
        (2, 3, "nan", Kind.ANY_DATA),
        (2, 2, "poison", Kind.FOLLOWS_DATA),
        (1, 1, "nan", Kind.ANY_DATA),
        (1, 1, "poison", Kind.UNTRACED),
    ],
)
@pytest.mark.parametrize("step", [1, 3])
def test_evidence_with_sharded_experts_or_one_rank(bench, size, stage, kind, found, step):
    sections = settings(stage) | {"deepspeed": {"zero_stage": stage, "expert_parallel": size}}
    run = bench(world_size=size, **sections)
    assert fatal(run, **fault(run, kind, step, ranks="0")) == Report(found, step, (0,))


@pytest.mark.slow
def test_steps_are_not_dropped_for_a_faulty_rank_behind_sharded_experts(bench):
    run = bench(**settings(2, on_nan="skip") | {"deepspeed": {"zero_stage": 2, "expert_parallel": 2}})
    assert fatal(run, **fault(run, "nan")) == Report(Kind.ANY_DATA, 3, (1,))
