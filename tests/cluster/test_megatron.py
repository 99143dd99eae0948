"""A stand-in for Megatron in an sbatch script, without any setting."""

import shlex
import shutil
import sys

import pytest

from tests.cluster.conftest import beats, history
from tests.cluster.test_script_recovery import next_job
from tests.cluster.test_scripts import TASK, Project, project
from tests.ports import free_ports

__all__ = ["project"]


@pytest.mark.slow
def test_megatron_saves_before_the_time_limit_and_continues_in_the_next_job(project: Project) -> None:
    shutil.copy(TASK.with_name("megatron_standin.py"), project.path / "train.py")
    script = f"""
#SBATCH --nodes=2 --ntasks-per-node=1
export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_ports(1)[0]} WORLD_SIZE=2
export OPTIONS="--train-iters 30 --save out --load out --exit-signal-handler --hold 13"
srun bash -c 'RANK=$SLURM_PROCID {shlex.quote(sys.executable)} train.py $OPTIONS'
echo done >> ends
"""
    run = project.submit(script, sets=("checkpoint.resume=auto",))
    project.until(lambda: any(one.step == 13 for beat in beats(run) for one in beat.workers), "iteration 13")
    next_job(project)
    assert project.field.until_end(run) == "completed", project.field.story(run)
    assert (project.path / "starts").read_text().split() == ["0", "13"]
    assert (project.path / "ends").read_text() == "done\n"
    assert len(history(run).attempts) == 2
