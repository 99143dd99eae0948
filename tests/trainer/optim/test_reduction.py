"""The reduction of gradients over ranks: its data type, and that overlap never frees a gradient too early."""

import pytest

from ciuic.config import RunConfig
from ciuic.trainer.optim.reduction import MAX_BUCKET, safe_overlap

ZERO = {"stage": 2, "overlap_comm": True, "contiguous_gradients": True, "reduce_bucket_size": 100}
NO_OVERLAP = {"overlap_comm": False}
SHORT = {"run": {"steps": 1}, "data": {"evaluate_interval_steps": 0}}
RAISED = (
    "from ciuic.trainer import engine; engine.safe_overlap = lambda *_, **__: {'reduce_bucket_size': 8224}"
)
# Prints the data type of each sum over ranks that is larger than a few scalars.
SUMS = """
from deepspeed.comm.torch import TorchBackend
def watch(name):
    collective = getattr(TorchBackend, name)
    def watched(self, *given, **named):
        tensor = next(value for value in (*given, *named.values()) if hasattr(value, "dtype"))
        if tensor.numel() > 1000:
            print("summed in", tensor.dtype, flush=True)
        return collective(self, *given, **named)
    setattr(TorchBackend, name, watched)
for name in ("all_reduce", "reduce", "reduce_scatter_tensor"):
    watch(name)
"""


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("zero", "sizes", "changes"),
    [
        ({}, [8, MAX_BUCKET + 1], {}),
        (NO_OVERLAP | {"stage": 3}, [8, 101], {}),
        ({"stage": 1}, [8], NO_OVERLAP),
        # Of 16 ranks, the last one has nothing of 120 elements, and something of 121.
        ({"stage": 3}, [121, 10**10], {}),
        ({"stage": 3}, [120, 10**10], {"reduce_bucket_size": 120}),
        ({"stage": 3, "contiguous_gradients": False}, [121], {}),
        ({"stage": 3, "contiguous_gradients": False}, [8], NO_OVERLAP),
    ],
)
def test_only_unsafe_settings_are_changed(zero, sizes, changes):
    assert safe_overlap(ZERO | zero, sizes, ranks=16) == changes


@pytest.mark.parametrize(
    ("inline", "dtype"),
    [
        ({}, "fp32"),
        ({"communication_data_type": "bf16"}, "bf16"),
        ({"data_types": {"grad_accum_dtype": "bf16"}}, None),
        ({"zero_optimization": {"zero_quantized_gradients": True}}, None),
    ],
)
def test_fp32_is_the_default_and_the_users_json_wins(inline, dtype):
    from ciuic.trainer.engine import deepspeed_config

    config = RunConfig.model_validate({"run": {"steps": 1}, "deepspeed": {"inline": inline}})
    assert deepspeed_config(config, ranks=2).get("communication_data_type") == dtype


@pytest.mark.train
@pytest.mark.parametrize(
    ("stage", "inline", "dtype"),
    [
        (2, {}, "float32"),
        slow(1, {}, "float32"),
        slow(3, {}, "float32"),
        slow(2, {"communication_data_type": "bf16"}, "bfloat16"),
    ],
)
def test_the_data_type_that_deepspeed_sums_in(bench, stage, inline, dtype):
    run = bench(**SHORT, precision={"dtype": "bf16"}, deepspeed={"zero_stage": stage, "inline": inline})
    text = run.train(CIUIC_TEST_BEFORE=SUMS).text()
    assert {name for name in ("float32", "bfloat16") if f"summed in torch.{name}" in text} == {dtype}


def small_bucket(gpu_bench, name, zero, deepspeed, **sections):
    inline = {"zero_optimization": {"reduce_bucket_size": 500, **zero}}
    return gpu_bench(
        name, **SHORT | sections, precision={"dtype": "bf16"}, deepspeed={"inline": inline, **deepspeed}
    )


@pytest.mark.train
@pytest.mark.parametrize(
    ("zero", "deepspeed"),
    [
        ({}, {}),
        slow({"reduce_scatter": False}, {}),
        slow({"use_multi_rank_bucket_allreduce": False}, {}),
        slow({"contiguous_gradients": False}, {}),
        slow({"round_robin_gradients": True}, {"offload_optimizer": True}),
        slow({}, {"expert_parallel": 2}),
        slow({}, {"zero_stage": 3}),
        slow({"contiguous_gradients": False}, {"zero_stage": 3}),
    ],
)
def test_no_gradient_is_freed_while_the_reduction_stream_needs_it(gpu_bench, zero, deepspeed):
    run = small_bucket(gpu_bench, "run", zero, deepspeed)
    run.train()
    assert not run.trace().count("hazard")


@pytest.mark.train
@pytest.mark.slow
def test_a_run_that_was_saved_with_a_raised_bucket_resumes(gpu_bench):
    """Release f7408943 raised the bucket of ZeRO 2 to the largest parameter."""
    sections = {"run": {"steps": 4}, "checkpoint": {"interval_steps": 2}}
    run = small_bucket(gpu_bench, "run", {}, {}, **sections)
    run.train(CIUIC_TEST_BEFORE=RAISED)
    expected = run.losses()
    run.train(CIUIC_MAX_STEP="2")
    assert [step["loss"] for step in run.steps(2)] == expected[2:]
