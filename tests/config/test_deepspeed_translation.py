"""A DeepSpeed JSON keeps its meaning, including what it leaves out."""

import json
from operator import attrgetter

import pytest

from ciuic.config import dump, load, read_resolved
from ciuic.config.amend import amended
from tests.messages.coded import Coded, refused

AUTO, ON, OFF = ({"enabled": value} for value in ("auto", True, False))
STAGE_0 = {"zero_optimization": {"stage": 0}}
WARMUP = {"scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 1e-4, "warmup_num_steps": 5}}}


@pytest.fixture
def translate(tmp_path):
    """Load a recipe with this JSON; returns the stored configuration and the keys that were warned of."""
    (tmp_path / "index.json").write_text(
        '{"version": 1, "splits": {"train": {"shards": []}, "validation": {"shards": []}}}'
    )
    (tmp_path / "recipe.toml").write_text('run.steps = 50\ndata.path = "."\ndeepspeed.config = "ds.json"')

    def run(document, *overrides):
        (tmp_path / "ds.json").write_text(document if isinstance(document, str) else json.dumps(document))
        warnings = []
        (tmp_path / "run.toml").write_text(
            dump(load(tmp_path / "recipe.toml", overrides, warn=warnings.append))
        )
        return read_resolved(tmp_path / "run.toml"), [warning.where for warning in warnings]

    return run


@pytest.mark.parametrize(
    ("document", "overrides", "dtype", "stage", "warned"),
    [
        ({}, [], "fp32", 0, []),
        ({}, ["job.gpus_per_node=1"], "fp32", 0, ["precision.dtype"]),
        ({}, ["precision.dtype=bf16", "deepspeed.zero_stage=3"], "bf16", 3, []),
        ({"zero_optimization": {"stage": 2}}, [], "fp32", 2, []),
        ({"zero_optimization": True, "bfloat16": ON}, [], "bf16", 1, []),
        ({"zero_optimization": {"stage": "3"}, "fp16": {"enabled": "true"}}, [], "fp16", 3, []),
        ({"bf16": OFF, "fp16": AUTO}, ["precision.dtype=fp16", "deepspeed.zero_stage=2"], "fp16", 2, []),
        (STAGE_0 | {"bf16": AUTO, "fp16": AUTO}, [], "fp32", 0, []),
        (STAGE_0 | {"bf16": ON}, [], "bf16", 1, ["deepspeed.zero_stage"]),
        ({"torch_autocast": ON | {"dtype": "torch.float16"}}, ["deepspeed.zero_stage=2"], "fp16", 2, ["deepspeed.torch_autocast"]),
        ({"amp": AUTO | {"opt_level": "O1"}, "tensor_parallel": {"autotp_size": 1}}, [], "fp32", 0, []),
        ({"zero_optimization": {"stage": 3, "offload_param": {"nvme_path": None}}, "scheduler": None}, [], "fp32", 3, []),
        ('\ufeff{\n// note\n"zero_optimization": {"stage": 1,},\n}', [], "fp32", 1, []),
    ],
)  # fmt: skip
def test_precision_and_stage(translate, document, overrides, dtype, stage, warned):
    config, warnings = translate(document, *overrides)
    assert (config.precision.dtype, config.deepspeed.zero_stage, warnings) == (dtype, stage, warned)


def test_an_inline_table_only_adds_to_the_recipe(translate):
    config, _ = translate({}, "deepspeed.config=", "deepspeed.inline.steps_per_print=5")
    assert (config.precision.dtype, config.deepspeed.zero_stage) == ("bf16", 2)


def test_omitted_optimizer_parameters_have_the_defaults_of_deepspeed(translate):
    values = attrgetter("optimizer.lr", "optimizer.beta2", "optimizer.weight_decay")
    config, warnings = translate({"optimizer": {"type": "Adam"}})
    assert (values(config), warnings) == ((1e-3, 0.999, 0.0), ["deepspeed.optimizer.params.lr"])
    config, warnings = translate(
        {"optimizer": {"type": "Adam"}}, "optimizer={lr=0.1, beta2=0.2, weight_decay=0.3}"
    )
    assert (values(config), warnings) == ((0.1, 0.2, 0.3), [])


def test_accumulation_alone_need_not_divide_the_default_batch(translate):
    config, _ = translate({"gradient_accumulation_steps": 100.0, "train_batch_size": "auto"})
    assert config.batch.accumulation_steps(1) == 100


def test_the_scheduler_must_agree_with_the_recipe(translate):
    config, warnings = translate(WARMUP, "schedule.warmup=5")
    assert (config.schedule.kind, config.schedule.warmup, warnings) == ("constant", 5, [])
    with refused(Coded("deepspeed.conflict", ours="20", theirs="5"), at="schedule.warmup"):
        translate(WARMUP, "schedule.warmup=20")
    with refused(Coded("deepspeed.after_t_max")):
        translate({"scheduler": {"type": "CosineAnnealingLR", "params": {"T_max": 49}}})
    with refused(
        Coded("deepspeed.conflict", ours="0.5", key="scheduler.params.warmup_max_lr", theirs="0.0001"),
        at="optimizer.lr",
    ):
        translate(WARMUP, "optimizer.lr=0.5")


def test_a_resume_does_not_translate_again(translate):
    config, _ = translate(WARMUP | {"bf16": AUTO, "zero_optimization": {"stage": 2, "overlap_comm": True}})
    overrides = ["deepspeed.inline.steps_per_print=9", "optimizer.lr=1e-5"]
    _, changes = amended(config, overrides, source="run", saved=4)
    assert [change.key for change in changes] == ["deepspeed.inline.steps_per_print", "optimizer.lr"]


def test_a_custom_script_may_use_what_the_trainer_cannot(translate):
    document = WARMUP | {"tensor_parallel": {"autotp_size": 2}}
    config, warnings = translate(document, 'job.command=["true"]')
    assert (config.deepspeed.inline, warnings) == (document, ["[data], [deepspeed]"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"a":' * 3000 + "1" + "}" * 3000, Coded("config.too_deep")),
        ('{"a":' * 300 + "1" + "}" * 300, Coded("config.too_deep")),
        ("{}" + " " * (1 << 20), Coded("config.file_too_large")),
        ('{"aio": {"block_size": NaN}}', Coded("deepspeed.not_storable")),
        ("", Coded("config.not_json")),
        ("{ /* never closed", Coded("config.not_json")),
        (
            "{“fp16”: {“enabled”: true}}",
            Coded("config.lookalike_character", name="U+201C (LEFT DOUBLE QUOTATION MARK)"),
        ),
        ('{"fp16": {\n"enabled": True,\n}}', Coded("deepspeed.number_expected")),
    ],
    ids=lambda value: str(value)[:20],
)
def test_unreadable_files_get_one_problem(translate, text, message):
    with refused(message) as caught:
        translate(text)
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("kind", "params", "expected"),
    [
        ("Adam", {}, ("adamw", 1e-3, 0.9, 1e-8)),
        ("Adam", {"adam_w_mode": False}, ("adam", 1e-3, 0.9, 1e-8)),
        ("Lion", {"betas": [0.95, 0.98]}, ("lion", 1e-3, 0.95, 1e-8)),
        ("Adagrad", {}, ("adagrad", 1e-2, 0.9, 1e-10)),
        ("SGD", {"lr": 0.1, "nesterov": False}, ("sgd", 0.1, 0.0, 1e-8)),
    ],
)
def test_each_optimizer_has_its_own_defaults(translate, kind, params, expected):
    config, _ = translate({"optimizer": {"type": kind, "params": params}})
    assert attrgetter("name", "lr", "beta1", "eps")(config.optimizer) == expected


def test_another_optimizer_in_the_recipe_is_a_conflict(translate):
    with refused(Coded("deepspeed.conflict"), at="optimizer.name"):
        translate({"optimizer": {"type": "Lion"}}, "optimizer.name=adamw")


def test_nvme_offloading_uses_host_memory_with_a_warning(translate):
    zero = {"stage": 3, "offload_optimizer": {"device": "nvme", "nvme_path": "/local_nvme"}}
    config, warnings = translate({"zero_optimization": zero})
    assert config.deepspeed.offload_optimizer
    assert warnings == ["deepspeed.zero_optimization.offload_optimizer.device"]
