"""Lines of bash that every batch script shares: for preemption, and for the job's exit code. Pure."""

import shlex

from ciuic.states import ExitCode
from ciuic_progress import SIGTERM_DELAY_VARIABLE

ENDING = "job-ending"  # a file in the submission folder, written when the batch step is told to end
SIGTERM_DELAY_S = 15  # longer than the agents need to agree on what a SIGTERM means

# The grace time of a QOS is not asked for. Without an answer the job is taken to have one.
DETECT_GRACE = (
    "if ! _ciuic_site=$(timeout 10 scontrol show config 2>&1"
    ' && timeout 10 scontrol --all show partition "$SLURM_JOB_PARTITION" 2>&1)'
    """ || grep -qE '^PreemptType +=.*qos|GraceTime=[1-9]' <<<"$_ciuic_site";"""
    f" then export {SIGTERM_DELAY_VARIABLE}={SIGTERM_DELAY_S}; fi"
)


def exit_trap(folder: str) -> list[str]:
    """For a batch shell that waits for srun. bash runs the trap at once when SIGTERM ends it.

    A completed run's job succeeds, although srun fails, or waits, for the task of a node that was replaced.
    """
    # A duplicate job that was refused shares the folder with the one that runs.
    refused = f'[ "$1" != {int(ExitCode.REFUSED)} ] || return'
    ending, completed = (shlex.quote(f"{folder}/{name}") for name in (ENDING, "completed"))
    body = f"{refused}; : >{ending}; [ ! -e {completed} ] || exec true"  # `exit 0` would not overrule SIGTERM
    return [f"_ciuic_exit() {{ {body}; }}", "trap '_ciuic_exit $?' EXIT"]
