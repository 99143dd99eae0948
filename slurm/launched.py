"""What submitit runs on each node."""

import os
import sys

from contract.installation import module_command

# Pickled as source for `exec`: unpickling a function would import `slurm` from wherever PYTHONPATH points.
# A container image may hold release 0.1.0, which has no `pin_packages`.
START_AGENT = """
import ciuic
getattr(ciuic, "pin_packages", lambda: None)()
from slurm.launched import become_agent
become_agent(run_dir, attempt)
"""


def become_agent(run_dir: str, attempt: int) -> None:
    """Replace this process with the node agent.

    `exec` gives SIGTERM its default back (submitit's own handler swallows it) and lets the agent's exit code
    reach the executor.
    """
    command = module_command("slurm.agent", run_dir, attempt)
    if not os.environ.get("PYTHONPATH"):
        # Nothing can shadow us, and a 0.1.0 supervisor that is still running recognizes only this form.
        command = [sys.executable, "-P", "-m", "slurm.agent", run_dir, str(attempt)]
    os.execv(sys.executable, command)  # noqa: S606
