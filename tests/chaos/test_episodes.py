"""Mixed faults for each kind of program and deployment. CHAOS_SEED=N plays other episodes."""

import json
import os
import shutil
import sys
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path

import pytest

from ciuic.agent.command.ranks.save_plan import UNPROMISED_S
from tests.chaos import invariants
from tests.chaos.deployments import Containers, Local, Slurm
from tests.chaos.episode import SAVE_STEPS, SETTINGS, Episode, bursts
from tests.cluster.conftest import cluster  # noqa: F401
from tests.disks import small_disk
from tests.end_to_end.small import SMALL
from tests.harness.harness import TORCHRUN, Harness

PROGRAMS = Path(__file__).with_name("programs")
RECIPE = Path(__file__).parents[2] / "configs" / "tiny-local.toml"
SEED = int(os.environ.get("CHAOS_SEED", "0"))


def install(harness, program, total, corpus):
    """Returns a script's arguments, or the built-in trainer's settings."""
    harness.add(PROGRAMS / "steps.py", "steps.py")
    if program != "built_in":
        harness.add(PROGRAMS / f"{program}.py")
        return ["train.py", str(total), str(SAVE_STEPS)]
    harness.add(PROGRAMS / "built_in.py", "sitecustomize.py")
    return [
        *SMALL,
        f"run.steps={total}",
        f"checkpoint.interval_steps={SAVE_STEPS}",
        f"data.path={json.dumps(str(corpus))}",
        f"job.environment.PYTHONPATH={json.dumps(str(harness.project))}",
    ]


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory, corpus):
    """A script runs without ciuic."""

    @cache
    def rows(program, total):
        with Harness(tmp_path_factory.mktemp("undisturbed")) as harness:
            words, folder = install(harness, program, total, corpus), harness.project
            if program == "built_in":
                run = harness.submit(RECIPE, *words)
                harness.supervise()
                run.wait_for_end(seconds=600)
            else:
                folder = harness.control(sys.executable, *TORCHRUN, *words)
        found = invariants.parse((folder / "steps.log").read_text())
        assert len({row.weights for row in found}) >= total, "the weights must change with the steps"
        return found

    return rows


@pytest.fixture
def play(request, tmp_path, corpus, undisturbed):
    def episode(program, where, seed, faults, **options):
        total = 100 + 8 * faults  # enough to outlast them
        if program != "built_in":  # at two steps a second, a script that cannot save trains through a pause
            total += int(2 * UNPROMISED_S)
        expected = undisturbed(program, total)
        with ExitStack() as stack:
            for name in ("runs", "project/out")[: 1 if program == "built_in" else 2]:
                (folder := tmp_path / name).mkdir(parents=True)
                stack.enter_context(small_disk(folder, 128))
                stack.callback(shutil.copytree, folder, f"{folder}-at-end", symlinks=True)
            harness = stack.enter_context(Harness(tmp_path))
            if where == "slurm":
                deployment = Slurm(harness, request.getfixturevalue("cluster"))
                deployment.cluster.heal()
            else:
                deployment = {"local": Local, "id": Containers}[where](harness, 1 + seed % 2)
            words = install(harness, program, total, corpus)
            for path in (harness.project / "paced", harness.project / "steps.log", tmp_path / "timeline"):
                path.touch()
            stack.callback(lambda: print((tmp_path / "timeline").read_text()))
            if program == "built_in":
                run = deployment.start_recipe(RECIPE, [*SETTINGS, *words])
            else:
                run = deployment.start_script(words, SETTINGS)
            played = stack.enter_context(closing(Episode(deployment, run, expected)))
            played.play(bursts(f"{program} {where} {seed}", deployment.faults, **options), faults)
        request.node.user_properties.extend(played.counts.items())  # for --junitxml
        return played.counts

    return episode


@pytest.mark.timeout(900)
def test_a_short_episode(play):
    counts = play("keep", "local", SEED, 4, lengths=[2])
    assert counts.total() >= 4


@pytest.mark.slow
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("seed", [SEED, SEED + 1])
@pytest.mark.parametrize("where", ["local", "slurm", "id"])
@pytest.mark.parametrize("program", ["keep", "hugging_face", "built_in"])
def test_an_episode(play, program, where, seed):
    counts = play(program, where, seed, 25)
    assert counts.total() >= 25
