"""The example's warm-up trains from its first step, and runs that a release stored keep their rates."""

import json
import shutil

import pytest

from ciuic.config import load, read_resolved
from ciuic.config.schedule import course_of
from tests.stored.installation import Released
from tests.stored.releases import CHECKOUT, RELEASED

STEPS = 24
OFFLINE = [f"run.steps={STEPS}", 'model.init_from=""']
SECTIONS = frozenset({"run", "batch", "optimizer", "schedule", "deepspeed"})
STORE = f"""
import json, pathlib, sys
from contract.config import dump, load
from contract.schedule import course_of
config = load(pathlib.Path(sys.argv[1]), [*{OFFLINE}, "schedule.warmup=2"], only={SECTIONS})
pathlib.Path(sys.argv[2]).write_text(dump(config))
print(json.dumps([course_of(config).rates(n * config.batch.tokens_per_step) for n in range(1, {STEPS} + 1)]))
"""


def rates(config):
    return [list(course_of(config).rates(n * config.batch.tokens_per_step)) for n in range(1, STEPS + 1)]


@pytest.mark.parametrize("recipe", sorted(CHECKOUT.glob("configs/*.toml")), ids=lambda path: path.stem)
def test_no_recipe_spends_a_step_at_a_rate_of_zero(recipe):
    config = load(recipe, [*OFFLINE, "schedule.warmup=2"], only=SECTIONS)
    assert min(map(min, rates(config))) > 0
    assert rates(config)[1][-1] == pytest.approx(config.optimizer.lr, rel=0.01)


@pytest.mark.parametrize(
    ("release", "recipe", "idle_steps"),
    [("0.1.0", "tiny-local", 0), ("04f725d", "finetune-local", 2), ("74934fb4", "finetune-local", 0)],
)
def test_a_run_of_a_released_recipe_keeps_its_rates(tmp_path, release, recipe, idle_steps):
    released, stored = Released(tmp_path, release), tmp_path / "run.toml"
    before = json.loads(released.run("-c", STORE, released.tree / f"configs/{recipe}.toml", stored))
    shutil.copytree(CHECKOUT / "configs", released.tree / "configs", dirs_exist_ok=True)
    assert sum(not any(step) for step in before) == idle_steps
    assert rates(read_resolved(stored)) == before


def test_a_stored_run_and_its_checkpoint_give_the_recorded_rates():
    (run,) = RELEASED.glob("runs-04f725d/runs/stored-finetune-*")
    steps = list(map(json.loads, (run / "metrics/a0001-g0001.jsonl").read_text().splitlines()))
    (checkpoint,) = run.glob("checkpoints/step-*")
    for folder in (run, checkpoint):
        course = course_of(read_resolved(folder / "run.toml"))
        assert [course.rates(step["tokens"])[-1] for step in steps] == [step["lr"] for step in steps]
