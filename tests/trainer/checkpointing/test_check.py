"""A resume of the built-in trainer is compared with its save. Loaders are broken on purpose, on rank 1 alone."""

import shutil
from dataclasses import replace

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.journal.events import GenerationResumed
from ciuic.formats.layout import RunDir
from ciuic_hook.shared.verification.result import Check
from tests.end_to_end.test_upgrade import SMALL
from tests.matrix import cases
from tests.snapshots import Servers
from tests.trainer.checkpointing.memory.test_resume import AFTER, generation, made
from tests.trainer.conftest import REPOSITORY, benches, checks
from tests.trainer.reshape.test_reshape import change

pytestmark = pytest.mark.train
slow = pytest.mark.slow

BROKEN = """
import os, torch
from ciuic.trainer.checkpointing import manager
from ciuic.trainer.reshape.partitions import inner_optimizer, places
def breaking(load):
    def broken(self, engine, *more):
        loaded = load(self, engine, *more)
        states, head = inner_optimizer(engine).state, engine.module.lm_head.weight
        if self._ranks.rank == self._ranks.size - 1:
            {}
        return loaded
    return broken
for name in ("_load_same", "_carry_over"):
    setattr(manager.Checkpoints, name, breaking(getattr(manager.Checkpoints, name)))
"""
WEIGHTS = {
    "model": 'getattr(head, "ds_tensor", head).data.mul_(1.01)',
    "master": "list(places(engine))[-1].weight.mul_(1.0001)",
    "bias": "engine.module.model.layers[1].mlp.gate.e_score_correction_bias.zero_()",
}
OTHERS = {
    "moments": ("optimizer", '[state["exp_avg_sq"].mul_(2) for state in states.values()]'),
    "no-state": ("optimizer", "states.clear()"),
    "updates": ("optimizer", '[state["step"].zero_() for state in states.values()]'),
    "schedule": ("schedule", 'self._kept["rates"].restore = lambda _: None'),
    "guard": ("spike guard", 'self._kept["guard"].restore = lambda _: None'),
    "random": ("random state", "manager.set_random_state = lambda *_: torch.manual_seed(99)"),
}


@pytest.fixture(scope="module")
def first_pass(tmp_path_factory, warm, corpus):
    bench = benches(tmp_path_factory.mktemp("first"), warm, corpus)
    sections = {"numerics": {"spike_factor": 100.0}, "precision": {"dtype": "fp32"}}
    run = made(bench, run={"steps": 5}, data={"evaluate_interval_steps": 0}, **sections)
    run.train()
    manifest.remove(run.run.checkpoint(5, 1, 1))
    return run


@pytest.fixture
def run(first_pass, tmp_path):
    """Resumes at step 3, and repeats steps 4 and 5."""
    path = shutil.copytree(first_pass.run.path, tmp_path / "run", ignore=shutil.ignore_patterns("page-*"))
    return replace(first_pass, run=RunDir(path=path))


@pytest.mark.parametrize(
    ("part", "stage"), cases([(part, stage) for part in WEIGHTS for stage in (2, 3)], default=[("model", 2)])
)
def test_other_weights_stop_the_run_and_everything_is_kept(run, part, stage):
    change(run, deepspeed={"zero_stage": stage})
    before = sorted(run.run.checkpoints.rglob("*"))
    started = run.start(CIUIC_TEST_BEFORE=BROKEN.format(WEIGHTS[part]))
    assert started.codes() == [77, 77], started.text()
    assert "the weights differ from the saved ones on 1 of 2 ranks" in started.text()
    assert (run.steps(2), sorted(run.run.checkpoints.rglob("*"))) == ([], before)
    run.train()
    assert [(check.step, check.verified) for check in checks(run.run, 3)] == [(3, True)]


@slow
@pytest.mark.parametrize(("step", "code"), [(2, 77), (4, 1)])
def test_a_snapshot_with_other_weights_is_given_up_only_for_a_checkpoint(bench, step, code):
    run = made(bench, checkpoint={"background": False})
    with Servers(run.run) as servers:
        generation(run, servers, ["0"], AFTER.format(step=step))
        servers.generation(2)
        started = run.start(CIUIC_TEST_BEFORE=BROKEN.format(WEIGHTS["master"]), **servers.environment("0"))
        assert (started.codes(), run.steps(2)) == ([code], []), started.text()
    assert "the weights differ" in started.text()


@slow
@pytest.mark.parametrize("fault", OTHERS)
def test_other_state_stops_the_run_unless_its_loss_is_accepted(run, fault):
    part, code = OTHERS[fault]
    assert run.start(CIUIC_TEST_BEFORE=BROKEN.format(code)).codes() == [77, 77]
    assert (checks(run.run, 2), run.steps(2)) == ([Check(3, lost=(part,), stops=True)], [])
    change(run, checkpoint={"accept_loss": [part]})
    run.train(CIUIC_TEST_BEFORE=BROKEN.format(code))
    assert checks(run.run, 3)[0] == Check(3, lost=(part,))


@slow
def test_a_lost_data_position_is_named_and_shows_in_the_first_batch(run):
    change(run, checkpoint={"accept_loss": ["data position"]})
    run.train(
        CIUIC_TEST_BEFORE="from ciuic.trainer.checkpointing import manager\nplain = manager.Progress\n"
        "manager.Progress = lambda **fields: plain(**fields | {'position': 0})"
    )
    loaded, repeated = checks(run.run, 2)
    assert (loaded.lost, repeated.repeated_step, repeated.differs[0]) == (("data position",), 4, "batch")


@slow
@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("loop.BatchControl.rate_factor = lambda _: 2.0", "learning rate"),
        ("plain = step.summed_loss; step.summed_loss = lambda *given: 1.01 * plain(*given)", "loss"),
    ],
)
def test_a_repeated_step_that_differs_stops_the_run(run, code, kind):
    before = sorted(run.run.checkpoints.rglob("*"))
    assert run.start(CIUIC_TEST_BEFORE=f"from ciuic.trainer import loop, step\n{code}").codes()[0] == 77
    assert checks(run.run, 2) == [Check(3), Check(3, repeated_step=4, differs=(kind,), stops=True)]
    assert sorted(run.run.checkpoints.rglob("*")) == before


@slow
@pytest.mark.parametrize(
    "variables",
    [
        {"CIUIC_MAX_STEP": "3", "CIUIC_SKIP_WINDOWS": "[[24, 32]]"},
        {"CIUIC_SKIP_WINDOWS": "[[32, 40]]"},
        {
            "CIUIC_TEST_BEFORE": "from ciuic.trainer.live_settings import Hot, Orders\n"
            "Orders.hot = lambda _: {Hot.LR_FACTOR: 0.5}"
        },
    ],
)
def test_skipped_data_and_live_settings_are_no_finding(run, variables):
    run.train(**variables)
    assert run.steps(2)[-1]["loss"] != run.steps(1)[-1]["loss"]
    assert checks(run.run, 2) == [Check(3)]


@slow
@pytest.mark.parametrize(
    ("section", "key", "value", "unchecked"),
    [
        ("optimizer", "lr", 0.02, ()),
        ("optimizer", "name", "muon", ("optimizer",)),
        ("batch", "global_batch_size", 16, ()),
        ("run", "seed", 7, ()),
        ("precision", "dtype", "bf16", ()),
        ("deepspeed", "expert_parallel", 2, ()),
    ],
)
def test_a_changed_setting_is_named_and_is_no_fault(run, section, key, value, unchecked):
    change(run, **{section: {key: value}})
    run.train()
    assert checks(run.run, 2) == [Check(3, changed=(f"{section}.{key}",), unchecked=unchecked)]


@slow
def test_precisions_one_after_the_other_on_a_gpu(gpu_bench):
    run = made(gpu_bench, world_size=1, batch={"global_batch_size": 2}, data={"evaluate_interval_steps": 0})
    for step, dtype in enumerate(("bf16", "fp16", "fp32")):
        change(run, precision={"dtype": dtype}, run={"steps": step + 1})
        run.train()
    found = checks(run.run, 2) + checks(run.run, 3)
    assert [(check.lost, check.unchecked) for check in found] == [((), ("loss scale",))] * 2


@slow
def test_data_that_was_prepared_again_in_its_place_is_a_change(bench, corpus, tmp_path):
    data = shutil.copytree(corpus, tmp_path / "data")
    run = bench(world_size=1, run={"steps": 1}, data={"path": str(data)})
    run.train()
    with (data / "index.json").open("a") as index:
        index.write("\n")
    run.train()
    assert checks(run.run, 2) == [Check(1, changed=("data",))]


@slow
def test_a_fingerprint_that_fails_on_one_rank_costs_no_checkpoint(run):
    run.train(CIUIC_TEST_BEFORE=BROKEN.format("self._check._tensors = None"))
    run.train()
    assert checks(run.run, 2) + checks(run.run, 3) == [Check(at, unchecked=("everything",)) for at in (3, 5)]


LOSES_SNAPSHOTS_WEIGHTS = """
import contextlib, sys
@contextlib.contextmanager
def losing(engine):
    yield
    engine.module.lm_head.weight.data.zero_()
def breaking(self, **progress):
    if manager := sys.modules.get("ciuic.trainer.checkpointing.manager"):
        manager.detaching_optimizer = losing
    mark(self, **progress)
ProgressRecord.mark = breaking
"""


@slow
@pytest.mark.parametrize("step", [2, 6])
def test_the_supervisor_falls_back_to_disk_or_stops_with_the_snapshot_written(harness, corpus, step):
    harness.add("gate_trainer.py", "sitecustomize.py")
    with (harness.project / "sitecustomize.py").open("a") as file:
        file.write(LOSES_SNAPSHOTS_WEIGHTS)
    gate = harness.gate(step, generation=1)
    settings = [f"data.path={corpus}", "run.steps=8", f'job.environment.PYTHONPATH="{harness.project}"']
    settings += [
        f"checkpoint.{it}" for it in ("interval_steps=4", "memory_interval_steps=1", "background=false")
    ]
    run = harness.submit(REPOSITORY / "configs/tiny-local.toml", *SMALL, *settings)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    run.wait_for_snapshot(step)
    gate.kill(rank=1)
    run.wait(lambda: run.history().state.final, "the end")
    resumes = [(event.tier, event.step) for event in run.events(GenerationResumed)][1:]
    assert not run.directory.metrics_of(1, 2).exists()
    assert manifest.examine(run.directory.checkpoint(step, 1, 1), deep=True).valid
    if step == 2:
        assert resumes == [("memory", 2)]
    else:
        assert (resumes, run.history().state) == ([("memory", 6), ("disk", 6)], "completed")
        assert checks(run.directory, 3) == [Check(6)]
