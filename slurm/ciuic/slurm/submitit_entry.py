"""What submitit runs on each node."""

import os
import sys

from ciuic.system.installation import module_command

# Pickled as source for `exec`: unpickling a function would import ciuic before `prepare` has run.
START_AGENT = """
from ciuic.entry import prepare
prepare()
from ciuic.slurm.submitit_entry import become_agent
become_agent(run_dir, attempt)
"""


def become_agent(run_dir: str, attempt: int) -> None:
    """Replace this process with the node agent.

    `exec` gives SIGTERM its default back (submitit's own handler swallows it) and lets the agent's exit code
    reach the executor.
    """
    os.execv(sys.executable, module_command("ciuic.agent", run_dir, attempt))  # noqa: S606
