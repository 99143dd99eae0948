"""A translated DeepSpeed JSON against DeepSpeed's own schedulers, and in real training."""

import json

import pytest

from ciuic.config import dump, parse, read_resolved
from ciuic.config.amend import amended
from ciuic.config.schedule import course_of

STEPS = 40
RATE = 2e-4
CYCLE = {"cycle_min_lr": 1e-5, "cycle_max_lr": 3e-4, "cycle_first_step_size": 7}
WARMUPS = [
    {},
    {"warmup_num_steps": 1},
    {"warmup_num_steps": 9},
    {"warmup_num_steps": 9, "warmup_type": "linear"},
    {"warmup_num_steps": 30, "warmup_type": "linear"},
    {"warmup_num_steps": 33, "warmup_type": "log"},
]
SCHEDULERS = [
    *(
        (name, params | warmup)
        for name, params in [
            ("WarmupLR", {}),
            ("WarmupLR", {"warmup_min_lr": 1e-5, "warmup_max_lr": [3e-4]}),
            ("WarmupDecayLR", {"total_num_steps": 30}),
            ("WarmupDecayLR", {"total_num_steps": 50, "warmup_min_lr": 1e-5, "warmup_max_lr": 3e-4}),
            ("WarmupCosineLR", {"total_num_steps": 30}),
            ("WarmupCosineLR", {"total_num_steps": 40, "warmup_min_ratio": 0.1, "cos_min_ratio": 0.2}),
        ]
        for warmup in WARMUPS
    ),
    ("OneCycle", CYCLE),
    ("OneCycle", CYCLE | {"cycle_momentum": False, "cycle_first_stair_count": 3}),
    ("OneCycle", CYCLE | {"cycle_second_step_size": 0}),
    ("OneCycle", CYCLE | {"cycle_second_step_size": 12, "cycle_second_stair_count": 5}),
    ("OneCycle", CYCLE | {"decay_step_size": 4, "decay_lr_rate": 0.5, "decay_mom_rate": 0.01}),
    ("LRRangeTest", {}),
    (
        "LRRangeTest",
        {"lr_range_test_min_lr": 1e-6, "lr_range_test_step_size": 6, "lr_range_test_staircase": True},
    ),
    ("CosineAnnealingLR", {"T_max": STEPS, "eta_min": 1e-5}),
]


def reference(name, params, steps=STEPS):
    """(rate, beta1, beta2) of each update; like DeepSpeed's engine, this steps the scheduler after the optimizer."""
    import torch
    from deepspeed.runtime import lr_schedules

    optimizer = torch.optim.AdamW([torch.zeros(1, requires_grad=True)], lr=RATE)
    scheduler = (getattr(lr_schedules, name, None) or getattr(torch.optim.lr_scheduler, name))(
        optimizer, **params
    )
    found = []
    for _ in range(steps):
        found.append((optimizer.param_groups[0]["lr"], *optimizer.param_groups[0]["betas"]))
        optimizer.step()
        scheduler.step()
    return found


def write_json(folder, name, params, **more):
    optimizer = {"type": "AdamW", "params": {"lr": RATE}}
    path = folder / f"{name}.json"
    path.write_text(
        json.dumps({"optimizer": optimizer, "scheduler": {"type": name, "params": params}, **more})
    )
    return {"config": str(path)}


@pytest.mark.parametrize(("name", "params"), SCHEDULERS, ids=str)
def test_every_step_has_the_rate_of_deepspeed(tmp_path, name, params):
    for unit in ("steps", "tokens"):
        recipe = {
            "run": {"steps": STEPS},
            "schedule": {"unit": unit},
            "deepspeed": write_json(tmp_path, name, params),
        }
        only = frozenset({*recipe, "optimizer"})
        (tmp_path / "run.toml").write_text(dump(parse(recipe, source="recipe", bases=(), only=only)))
        config = read_resolved(tmp_path / "run.toml")
        course = course_of(config)
        for step, expected in enumerate(reference(name, params), start=1):
            tokens = step * config.batch.tokens_per_step
            betas = course.betas(tokens) or (config.optimizer.beta1, config.optimizer.beta2)
            assert (*set(course.rates(tokens)), *betas) == pytest.approx(expected, rel=1e-9, abs=1e-18), step


@pytest.mark.train
def test_a_file_for_the_hugging_face_trainer_trains_with_its_schedule(tmp_path, bench):
    auto = dict.fromkeys(("warmup_min_lr", "warmup_max_lr", "warmup_num_steps", "total_num_steps"), "auto")
    zero = {
        "stage": 1,
        "overlap_comm": True,
        "offload_param": {"device": "cpu"},
        "reduce_bucket_size": "auto",
    }
    file = write_json(tmp_path, "WarmupDecayLR", auto, zero_optimization=zero, note="ignored")
    run = bench(deepspeed=file, schedule={"warmup": 3})
    run.train()
    filled = {"warmup_max_lr": RATE, "warmup_num_steps": 3, "total_num_steps": 8}
    expected = [rate for rate, *_ in reference("WarmupDecayLR", filled, 8)]
    assert [line["lr"] for line in run.merged().values()] == pytest.approx(expected)


@pytest.mark.train
@pytest.mark.slow
@pytest.mark.parametrize("stage", [0, 2, 3])
def test_the_momentum_of_one_cycle_reaches_the_optimizer(tmp_path, bench, stage):
    losses = []
    for low in (0.1, 0.8):
        file = write_json(
            tmp_path, "OneCycle", CYCLE | {"cycle_min_mom": low}, zero_optimization={"stage": stage}
        )
        run = bench(str(low), deepspeed=file, schedule={"warmup": 0})
        run.train()
        losses.append(run.losses())
    assert losses[0][0] == losses[1][0]
    assert losses[0][-1] != losses[1][-1]


@pytest.mark.train
@pytest.mark.slow
def test_the_schedule_continues_after_a_resume_with_a_lower_stage(tmp_path, bench):
    params = {"warmup_num_steps": 6}
    file = write_json(tmp_path, "WarmupLR", params, zero_optimization={"stage": 2, "overlap_comm": True})
    run = bench(deepspeed=file, run={"steps": 4}, schedule={"warmup": 6})
    run.train()
    overrides = ["run.steps=8", "deepspeed.zero_stage=1"]
    run.run.config.write_text(
        dump(amended(read_resolved(run.run.config), overrides, source="run", saved=4)[0])
    )
    run.train()
    expected = [rate for rate, *_ in reference("WarmupLR", params, 8)]
    assert [line["lr"] for line in run.steps(2)] == pytest.approx(expected[4:])
