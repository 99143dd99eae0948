"""The built-in trainer, started by release 0.1.0, recovers after an upgrade."""

import json
from pathlib import Path

import pytest

from contract.journaling.events import AttemptSubmitted, Judged, Recovered
from tests.compat.installation import Released
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.conftest import bodies, hit, losses, wait_for_worker
from tests.end_to_end.small import small

pytestmark = [pytest.mark.train, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("upgrade", ["in place", "beside"])
def test_a_killed_rank_resumes_with_the_same_losses(scene, warm, tmp_path, upgrade):
    released = Released(tmp_path)
    run = released.submit(
        released.tree / "configs/tiny-local.toml",
        scene.root,
        *small(scene.corpus, tmp_path),
        "run.steps=60",
        "checkpoint.interval_steps=8",
        f"alerts.wecom.base_url={json.dumps(scene.robot.url)}",
        env=scene.environment,
    )
    scene.runs.append(run.run_id)
    killed = hit(run, 1, lambda worker: worker.step >= 20)
    if upgrade == "in place":
        released.upgrade_in_place()
    scene.supervise()
    restarted = wait_for_worker(run, 1, lambda worker: worker.pid != killed.pid and worker.step > 0)
    forked = "slurm.agent.spawner" in Path(f"/proc/{restarted.pid}/cmdline").read_text()
    assert forked == (upgrade == "beside"), "a worker runs the modules of one version only"

    assert scene.wait_for_end(run) == "completed", scene.story(run)
    kinds = [type(body) for body in bodies(run)]
    assert [kinds.count(kind) for kind in (AttemptSubmitted, Judged, Recovered)] == [1, 1, 1], scene.story(
        run
    )
    assert losses(run) == undisturbed_losses(run, warm, tmp_path)
