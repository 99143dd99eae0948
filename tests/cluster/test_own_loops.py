"""An Accelerate loop on two nodes of a real Slurm."""

import shlex
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause, VerdictKind
from tests.ciuic_hook.resume.test_own_loops import PROGRAMS, command_of, undisturbed, weights_in
from tests.cluster.conftest import bodies, job_id
from tests.cluster.test_scripts import Project, project, slow
from tests.ports import free_ports

__all__ = ["project"]


@slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", ["", "deepspeed"])
def test_an_accelerate_loop_resumes_after_a_kill_and_saves_before_the_time_limit(
    project: Project, options: str
) -> None:
    (project.path / "kill-13").touch()
    gate = project.field.harness.gate(22)
    program = shlex.join([sys.executable, str(PROGRAMS / "loop_accelerate.py"), *options.split()])
    script = f"""
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=2
export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_ports(1)[0]} WORLD_SIZE=2 LOCAL_RANK=0 LOCAL_WORLD_SIZE=1
export PYTHONSAFEPATH= DS_ACCELERATOR=cpu
srun bash -c 'RANK=$SLURM_PROCID exec "$@"' - {program} "$@"
"""
    sets = ("checkpoint.resume=auto", 'checkpoint.resume_args=["--resume", "{checkpoint}"]')
    run = project.submit(script, sets=sets)
    project.field.harness.adopt(run).wait_at(gate, ranks=2)
    with gate.opened_after_signal():
        project.field.cluster.run("scancel", "--batch", "--signal=USR1", job_id(run))
    project.until(lambda: any(item.cause == Cause.TIME_LIMIT for item in bodies(run, ev.Judged)), "the save")
    assert project.field.until_end(run) == "completed", project.field.story(run)
    (saved,) = (item for item in bodies(run, ev.Judged) if item.verdict == VerdictKind.SAVED)
    assert (project.path / "starts").read_text().split() == ["0", "10", str(saved.step)]
    alone = undisturbed(command_of(f"accelerate {options}"), project.path / "alone")
    assert weights_in(project.path) == alone
