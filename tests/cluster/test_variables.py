"""Variables and arguments of Slurm jobs, compared with what sbatch gives."""

import subprocess

import pytest

from ciuic.formats.journal import events as ev
from tests.variables import ARGUMENTS, COMMAND, DATA, TOKEN, ciuic, prepare, start, variables
from tests.waiting import wait_for

pytestmark = pytest.mark.slow
SETTINGS = ("checkpoint.resume=self", "job.executor=slurm")
SCRIPT = """#!/bin/bash
#SBATCH --time=10
[ -z "$COLUMN_KEY" ] || exit 1
export COLUMN_KEY=corrected WANDB_API_KEY=0123456789abcdef
sh record.sh "$@" '{secret:HOME}'
"""


def of_the_user(folder, number: int) -> dict[str, str]:
    """PATH begins with the wrappers of srun and scontrol."""
    found = variables(folder, number)
    found["PATH"] = ":".join(
        entry for entry in found["PATH"].split(":") if "ciuic-" not in entry and "/attempts/" not in entry
    )
    return {
        name: value
        for name, value in found.items()
        if not name.startswith(("SLURM", "SHLVL", "_", "SECRET_", "VALUE_OF_"))
    }


@pytest.mark.parametrize("script", [False, True])
def test_every_job_starts_as_under_sbatch(cluster, harness, script):
    prepare(harness, 3)
    project, options = harness.project, harness._options(SETTINGS)
    (project / "job.sh").write_text(SCRIPT if script else '#!/bin/bash\nexec sh record.sh "$@"\n')
    shell = harness.environment() | DATA | {"HF_TOKEN": TOKEN, "PWD": str(project)}
    del shell["CIUIC_WECOM_KEY"]
    subprocess.run(["sbatch", "job.sh", *ARGUMENTS], cwd=project, env=shell, umask=0o007, check=True)
    wait_for((project / "start1").exists)
    words = ("submit", *options, "job.sh", "--") if script else ("run", *options, "--", *COMMAND)
    done = ciuic(harness, *words, *ARGUMENTS, shell=shell, umask=0o007)
    assert done.returncode == 0, done.stderr
    run = harness.adopt(harness.root.run(done.stdout.split()[-1]))
    harness.supervise(SUPERVISORS_OWN="1", TARGET_KEY="raw", WANDB_API_KEY="another-account")
    (failed,) = run.wait(lambda: run.events(ev.SubmitFailed), "a waiting attempt")
    assert ("HF_TOKEN" in failed.reason, "WANDB" in failed.reason) == (True, False)
    harness.ciuic("resume", run.id, HF_TOKEN=TOKEN)
    assert len(run.wait_for_end().attempts) == 2
    for number in (2, 3):
        assert start(project, number) == start(project, 1)
        assert of_the_user(project, number) == of_the_user(project, 1)
