"""Training that a release has started recovers and continues after an upgrade."""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from contract.journaling.events import AttemptSubmitted, CheckpointSeen, GenerationResumed, Judged, Recovered
from contract.layout import Root
from tests.compat.installation import Released
from tests.compat.public_names import RELEASES
from tests.compat.stored_runs import STORED, restore
from tests.end_to_end.baseline import undisturbed_losses
from tests.end_to_end.conftest import beats, bodies, hit, losses, wait_for_worker
from tests.end_to_end.small import small
from tests.waiting import wait_for

pytestmark = [pytest.mark.train, pytest.mark.timeout(600)]
FORK_SERVERS = {"0.1.0": "slurm.agent.spawner", "04f725d": "slurm.agent.workers.fork_server"}


@pytest.mark.slow
@pytest.mark.parametrize("upgrade", ["in place", "beside"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_killed_rank_resumes_with_the_same_losses(scene, warm, tmp_path, release, upgrade):
    released = Released(tmp_path, release)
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
    forked = FORK_SERVERS[release] in Path(f"/proc/{restarted.pid}/cmdline").read_text()
    stale = (release, upgrade) == ("0.1.0", "in place")  # its fork server has not imported `trainer.main`
    assert forked != stale, "a worker runs the modules of one version only"

    assert scene.wait_for_end(run) == "completed", scene.story(run)
    kinds = [type(body) for body in bodies(run)]
    assert [kinds.count(kind) for kind in (AttemptSubmitted, Judged, Recovered)] == [1, 1, 1], scene.story(
        run
    )
    assert losses(run) == undisturbed_losses(run, warm, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("upgrade", ["in place", "beside"])
def test_a_trainer_script_under_a_released_agent_and_hook_recovers(scene, tmp_path, upgrade):
    released = Released(tmp_path, "04f725d")
    shutil.copy(STORED / "trainer/train.py", tmp_path)
    (tmp_path / "hold-14").touch()
    torchrun = [released.python, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    options = ["--executor=local", f"--set=alerts.wecom.base_url={scene.robot.url}"]
    command = [released.python, "-P", "-m", "ciuic", "run", *options, "--", *torchrun, "train.py"]
    printed = subprocess.check_output(command, env=scene.environment, cwd=tmp_path, text=True)
    scene.runs.append(printed.split()[-1])
    run = Root(path=scene.root).run(scene.runs[0])

    def held():
        return [item for beat in beats(run) for item in beat.workers if (item.rank, item.step) == (1, 14)]

    def steps(kind):
        return [body.step for body in bodies(run) if isinstance(body, kind)]

    (victim,) = wait_for(held, 200, lambda: scene.story(run))
    if upgrade == "in place":
        released.upgrade_in_place()
    scene.supervise()
    wait_for(lambda: 10 in steps(CheckpointSeen), 60, lambda: scene.story(run))
    os.kill(victim.pid, signal.SIGKILL)
    wait_for(lambda: steps(Judged), 60, lambda: scene.story(run))
    (tmp_path / "hold-14").unlink()

    assert scene.wait_for_end(run, 300) == "completed", scene.story(run)
    assert steps(GenerationResumed)[-1] == 10
    expected = json.loads((STORED / "trainer/undisturbed.json").read_text())
    assert json.loads((tmp_path / "result.json").read_text()) == pytest.approx(expected, rel=1e-4)


def test_a_stored_fine_tuning_run_continues_on_its_stored_conversation_shards(scene, tmp_path):
    run, project = restore("finetune", scene.root, tmp_path, scene.robot.url)
    scene.runs.append(run.run_id)
    scene.supervise()
    scene.ciuic("resume", run.run_id)
    wait_for(lambda: 80 in losses(run), 200, lambda: scene.story(run))
    assert scene.wait_for_end(run) == "completed", scene.story(run)
    assert [body.step for body in bodies(run) if isinstance(body, GenerationResumed)] == [0, 28]
    expected = json.loads((project / "undisturbed.json").read_text())
    assert list(losses(run).values()) == pytest.approx(expected, rel=1e-4)  # from another CPU
