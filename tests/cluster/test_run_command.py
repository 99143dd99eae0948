"""`ciuic run` on a real Slurm: the partition's limit, and the environment of a job that the supervisor submits."""

import os
import shutil
from pathlib import Path

import pytest

from tests.cluster.conftest import Field
from tests.commands import run_ciuic

SECRET = "swordfish-99"
SCRIPT = """
echo "$(module) $PLAIN $HF_TOKEN $1 ${SUPERVISORS_OWN-unset} $PWD" > "seen-$CIUIC_ATTEMPT-${RANK-once}"
env
[ "$CIUIC_ATTEMPT" = 2 ]
"""


@pytest.mark.slow
@pytest.mark.parametrize(("options", "ranks"), [([], ["once"]), (["-N2", "--gpus-per-node=2"], "0123")])
def test_a_later_job_gets_the_callers_environment(field: Field, tmp_path: Path, options, ranks) -> None:
    field.cluster.run("scontrol", "update", "PartitionName=main", "MaxTime=30")
    (tmp_path / "train.sh").write_text(SCRIPT)
    caller = {
        **field.environment,
        "BASH_FUNC_module%%": "() { echo loaded\n}",
        "PLAIN": "a,b",
        "HF_TOKEN": SECRET,
    }
    settings = ["checkpoint.resume=self", "supervisor.in_place_limit=0", "supervisor.queue_s=1"]
    settings += ["node.preflight=false"]  # the cluster's GPUs exist only in gres.conf
    command = ["bash", "train.sh", SECRET]
    done = run_ciuic(
        "run", *options, *(f"--set={item}" for item in settings), "--", *command, cwd=tmp_path, env=caller
    )
    assert done.returncode == 0, done.stderr
    field.runs.append(run := field.root.run(done.stdout.splitlines()[-1]))
    bare = {
        name: value for name, value in os.environ.items() if name.startswith(("TEST_OWNER_", "SLURM_CONF"))
    }
    bare |= {"PATH": str(Path(shutil.which("squeue")).parent), "HF_TOKEN": SECRET, "SUPERVISORS_OWN": "1"}
    supervised = run_ciuic("supervise", "--until-done", "--root", field.root.path, env=bare)
    assert field.until_end(run, 1) == "completed", supervised.stdout + field.story(run)
    for rank in ranks:
        assert (tmp_path / f"seen-2-{rank}").read_text() == f"loaded a,b {SECRET} {SECRET} unset {tmp_path}\n"
    assert not [
        path for path in run.path.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()
    ]
