"""Number formats: refused where the device lacks them, and FP8 in software against bf16."""

import pytest
import torch

from ciuic.config.sections.precision import Precision
from ciuic.trainer.modeling.precision import check_precision, fits_fp8, in_precision
from ciuic.trainer.runtime.errors import ConfigError
from tests.config.test_deepspeed import FP8_ZERO3
from tests.matrix import cases


@pytest.mark.parametrize(("dtype", "instead"), [("fp16", "use bf16"), ("fp8", "compute capability 8.9")])
def test_a_format_that_this_device_lacks_is_refused_with_the_alternative(bench, dtype, instead):
    generation = bench(precision={"dtype": dtype}).start()
    assert generation.codes() == [78, 78], generation.text()
    assert instead in generation.pages[0].read().exception["text"]


@pytest.mark.parametrize(
    ("capability", "fine"), [((8, 0), False), ((8, 6), False), ((8, 9), True), ((9, 0), True)]
)
def test_the_capability_decides(monkeypatch, capability, fine):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda: "a device")
    if fine:
        check_precision(Precision(dtype="fp8"))
    else:
        with pytest.raises(ConfigError, match=rf"capability {capability[0]}\.{capability[1]}; use bf16"):
            check_precision(Precision(dtype="fp8"))
    check_precision(Precision(dtype="fp8", fp8_emulate=True))


@pytest.mark.parametrize(
    ("name", "taken"),
    [
        ("model.layers.0.self_attn.o_proj", True),
        ("model.layers.1.mlp.shared_experts.gate_proj", True),
        ("lm_head", False),
        ("model.layers.1.mlp.gate", False),
        ("model.layers.0.input_layernorm", False),
    ],
)
def test_what_stays_in_high_precision(name, taken):
    assert fits_fp8(torch.nn.Linear(32, 64), name) == taken
    assert not fits_fp8(torch.nn.Linear(32, 40), name)


def test_conversion_keeps_the_parameters_and_quantises_gradients_to_e5m2():
    layer = torch.nn.Sequential(torch.nn.Linear(32, 32, bias=False))
    before = layer[0].weight
    converted = in_precision(layer, Precision(dtype="fp8", fp8_emulate=True))
    assert converted[0].weight is before
    assert converted[0].config.cast_config_grad_output.target_dtype == torch.float8_e5m2
    assert converted[0].config.cast_config_input.target_dtype == torch.float8_e4m3fn
    plain = torch.nn.Linear(32, 32, bias=False)
    plain.weight = before
    given = torch.randn(64, 32)
    distance = (converted(given) - plain(given)).norm() / plain(given).norm()
    assert 0 < distance < 0.1


@pytest.mark.train
@pytest.mark.parametrize(("steps", "fall"), cases([(5, 0.3), (20, 1)], default=[(5, 0.3)]))
def test_fp8_in_software_under_zero_3_trains_like_bf16(bench, steps, fall):
    """The published JSON to the letter, but for the device that this machine does not have."""
    losses = {}
    for dtype in ("bf16", "fp8"):
        inline = (
            FP8_ZERO3 if dtype == "fp8" else {key: FP8_ZERO3[key] for key in ("bf16", "zero_optimization")}
        )
        run = bench(
            dtype,
            run={"steps": steps},
            data={"evaluate_interval_steps": steps, "evaluate_samples": 2},
            batch={"micro_batch_size": 4},
            checkpoint={"interval_steps": steps},
            model={"hidden_size": 64},
            deepspeed={"inline": inline},
            **({"precision": {"dtype": "fp8", "fp8_emulate": True}} if dtype == "fp8" else {}),
        )
        run.train()
        losses[dtype] = run.losses()
    assert losses["fp8"] != losses["bf16"]
    assert losses["fp8"][-1] < losses["fp8"][0] - fall
    assert losses["fp8"] == pytest.approx(losses["bf16"], rel=0.03)


FP16_IN_SOFTWARE = """
import ciuic.trainer.preload, deepspeed, torch
device = deepspeed.get_accelerator()
formats = device.supported_dtypes()
device.is_fp16_supported = lambda: True
device.supported_dtypes = lambda: [*formats, torch.half]
"""


@pytest.mark.slow  # without a unit for it, a processor takes long for 16 bits
@pytest.mark.parametrize("stage", [1, 2, 3])
def test_fp16_in_software_finds_its_loss_scale_and_trains(bench, stage):
    """DeepSpeed's own scaler, from a scale that is too large by far."""
    small = {
        "batch": {"global_batch_size": 2, "micro_batch_size": 1, "sequence_length": 16},
        "schedule": {"kind": "constant", "warmup": 0},
        "data": {"evaluate_interval_steps": 0},
    }
    scaled = {"zero_stage": stage, "inline": {"fp16": {"initial_scale_power": 24, "hysteresis": 1}}}
    run = bench("fp16", run={"steps": 20}, precision={"dtype": "fp16"}, deepspeed=scaled, **small)
    generation = run.start(CIUIC_TEST_BEFORE=FP16_IN_SOFTWARE)
    assert generation.codes() == [0, 0], generation.text()
    steps = list(run.merged().values())
    dropped = [number for number, step in enumerate(steps) if "dropped" in step]
    assert 0 < len(dropped) < 16
    for number, step in enumerate(steps):
        assert step["loss_scale"] == 2 ** (24 - sum(before < number for before in dropped))
        assert number in dropped or step["grad_norm"] < 100


@pytest.mark.parametrize("dtype", ["bf16", "fp32"])
def test_bf16_on_a_cpu_without_it_is_said_to_be_slow(bench, dtype):
    run = bench(world_size=1, precision={"dtype": dtype}, run={"steps": 3})
    slow = dtype == "bf16" and not torch.ops.mkldnn._is_mkldnn_bf16_supported()
    assert ("no fast product for bf16" in run.train().text()) == slow
