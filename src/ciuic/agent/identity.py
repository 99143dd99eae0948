"""Who this agent is: from the variables of Slurm, of submitit's local executor, or of its node's command."""

import json
import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ciuic.slurm.sbatch.request import ROLE
from ciuic.slurm.scheduler.platform import IDENTITY


@dataclass(frozen=True, kw_only=True)
class Identity:
    """`index` is the task's number in the job; agent 0 starts generation 1. `restart`: Slurm's count of requeues.

    `batch`: this agent runs in the batch step, where it starts a command in `once` mode. `joined`: a node's own
    command has started it, and `command` is the program as that node has named it.
    """

    node: str
    index: int
    job_id: str
    restart: int
    host: str
    local: bool
    batch: bool = False
    joined: bool = False
    command: Sequence[str] = ()


def identify(environment: Mapping[str, str] = os.environ) -> Identity:
    """Our identity.

    Raises:
        KeyError: neither Slurm nor submitit's local executor started us; names the variable that is missing.
    """
    host = socket.gethostname()
    if given := environment.get(IDENTITY):
        return Identity(**json.loads(given), restart=0, host=host, local=False, joined=True)
    if environment.get("SUBMITIT_EXECUTOR") == "local":
        index = environment["SUBMITIT_LOCAL_GLOBALID"]
        job_id = environment["SUBMITIT_LOCAL_JOB_ID"]
        return Identity(node=index, index=int(index), job_id=job_id, restart=0, host=host, local=True)
    role = environment.get(ROLE)
    return Identity(
        node=environment["SLURMD_NODENAME"],
        index=int(environment["SLURM_PROCID"]) + (role == "peer"),
        job_id=environment["SLURM_JOB_ID"],
        restart=int(environment.get("SLURM_RESTART_COUNT", "0")),
        host=host,
        local=False,
        batch=role == "batch",
    )
