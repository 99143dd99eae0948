"""A spare takes a lost node's place with the snapshot that another guest holds in its memory."""

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause
from tests.end_to_end.small import SMALL
from tests.hosts.cluster import PYTHON, SOURCE, Hosts
from tests.hosts.project import Project, Run

START_S = 600  # the guests read torch through hostfs
SETTINGS = ("job.spare_nodes=1", "checkpoint.memory_interval_steps=1")
SCRIPT = f"""\
#!/bin/bash
#SBATCH --job-name=unchanged --nodes=2 --ntasks-per-node=1 --time=60
export MASTER_ADDR=$(scontrol show hostnames | head -1) MASTER_PORT=29500 WORLD_SIZE=$SLURM_NTASKS
srun bash -c 'RANK=$SLURM_PROCID LOCAL_RANK=0 exec {PYTHON} train.py'
"""


def trainer(project: Project) -> Run:
    prepare = "import pathlib, tests.corpus; tests.corpus.prepared(pathlib.Path.cwd())"
    project.shell(f"{PYTHON} -c '{prepare}'")
    settings = (f"data.path={project.path}/tokens", "data.evaluate_interval_steps=0", "job.sbatch.gres=none")
    steps = ("run.steps=100000", "checkpoint.interval_steps=100000")
    return project.submit(f"{SOURCE}/configs/tiny-slurm.toml", *SETTINGS, *SMALL, *settings, *steps)


def unchanged_script(project: Project) -> Run:
    project.shell(f"cp {SOURCE}/tests/programs/unchanged_trainer.py train.py")
    project.write("job.sbatch", SCRIPT)
    return project.submit("job.sbatch", *SETTINGS)


@pytest.mark.parametrize("submit", [trainer, unchanged_script])
def test_a_spare_resumes_from_a_peers_snapshot(hosts: Hosts, project: Project, submit) -> None:
    def past(step: int) -> dict:
        def look() -> dict | None:
            status = run.status()
            return status if ((status["snapshots"] or {}).get("step") or 0) > step else None

        return project.until(look, f"a snapshot after step {step}", START_S, every_s=5)

    project.supervise()
    run = submit(project)
    run.until(ev.StateChanged, seconds=START_S, state="running")
    before, at = past(10), run.newest()
    first, lost = (rank["node"] for rank in before["ranks"])
    (spare,) = {"n1", "n2", "n3"} - {first, lost}  # a node that is late at the start becomes the spare
    assert run.undisturbed()
    hosts.power_off(lost)
    verdict, back = run.recovered(at, START_S)
    assert (verdict.cause, verdict.nodes) == (Cause.NODE_FAILURE, (lost,))
    assert (back.attempt, back.generation) == (1, 2)
    resumed = run.until(ev.GenerationResumed, at, generation=2).body
    assert (resumed.tier, resumed.fallback) == ("peer", "")
    assert resumed.step >= before["snapshots"]["step"]
    assert back.repeated_steps <= 2
    assert [rank["node"] for rank in past(resumed.step + 5)["ranks"]] == [first, spare]
