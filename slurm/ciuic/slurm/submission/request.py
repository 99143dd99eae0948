"""What is asked of Slurm or of this machine for one attempt. Pure: the submitter hands it to submitit as it is."""

import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ciuic.config import RunConfig
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.replicas.bucket import CREDENTIALS
from ciuic.slurm.sbatch.shell import DETECT_GRACE, exit_trap
from ciuic.slurm.submission.container import NOT_INSIDE, python, setup_lines, srun_options
from ciuic.system import hostlist

# sbatch runs with only these variables and --export=ALL. A list in --export would make slurmd run the user's login
# profile and add its variables; where that fails, the job is cancelled and the node drained.
# Without them a job has no PATH, or a submitit that does not know how to talk to its executor.
EXPORTED = (
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "SHELL",
    "LANG",
    "LC_ALL",
    "LD_LIBRARY_PATH",
    "TZ",
    "VIRTUAL_ENV",
    "PYTHONSAFEPATH",
    "SLURM_CONF",
    "SUBMITIT_EXECUTOR",
    "SUBMITIT_PREEMPT_SIGNAL",
)
# What Slurm's clients may need themselves: their libraries, the controller of a configless site, a Kerberos ticket.
_FOR_CLIENTS = ("LD_LIBRARY_PATH", "SLURM_CONF_SERVER", "KRB5CCNAME")
# --wait=0 and --kill-on-bad-exit=0: with srun's other choices the first exit 75 kills its neighbours in the middle of
# their save. --no-kill: the step survives the loss of a node. --export=ALL: whatever SLURM_EXPORT_ENV says.
SRUN = ("--export=ALL", "--no-kill", "--kill-on-bad-exit=0", "--wait=0")

PICKLE = "agent.pkl"


def attempt_tag(run_id: str, attempt: int) -> str:
    """The comment by which a job is found again when its submission is in doubt."""
    return f"ciuic:{run_id}:a{attempt:04d}"


@dataclass(frozen=True, kw_only=True)
class Request:
    """One job: one agent on each of `agents` nodes. `python`: the shell's words that start it there.

    The job may start without `spares` of these nodes.
    """

    name: str
    tag: str
    folder: str
    chdir: str
    agents: int
    job: Job
    exclude: tuple[str, ...]
    export: tuple[str, ...]
    container: tuple[str, ...]
    python: str
    setup: tuple[str, ...] = ()
    spares: int = 0

    def environment(self, submitter: Mapping[str, str]) -> dict[str, str]:
        """The environment of sbatch, and so of the job."""
        if self.export == ("ALL",):
            return dict(submitter)
        return {name: submitter[name] for name in (*self.export, *_FOR_CLIENTS) if name in submitter}

    def slurm(self) -> dict[str, Any]:
        """Parameters of submitit's SlurmExecutor."""
        wanted: dict[str, Any] = {
            "job_name": self.name,
            "comment": self.tag,
            "time": self.job.time_limit_min,
            "nodes": self.agents,
            # With a number of tasks per node, sbatch 22.05 would never ask for more than the least of a range.
            "ntasks_per_node": None if self.spares else 1,
            "cpus_per_task": self.job.cpus_per_node or None,
            "gpus_per_node": self.job.gpus_per_node or None,
            "partition": self.job.partition or None,
            "account": self.job.account or None,
            "qos": self.job.qos or None,
            "exclude": ",".join(self.exclude) or None,
            "dependency": "singleton",
            "signal_delay_s": self.job.signal_before_limit_s,
            "wckey": "",
            "stderr_to_stdout": True,
            "setup": self._setup(),
            "srun_args": [*SRUN, *self._tasks(), *self.container],
            "additional_parameters": self._additional(),
        }
        return {key: value for key, value in wanted.items() if value is not None}

    def local(self) -> dict[str, Any]:
        """Parameters of submitit's LocalExecutor: it knows one node, so that our nodes become its tasks."""
        return {
            "nodes": 1,
            "tasks_per_node": self.agents,
            "gpus_per_node": self.job.gpus_per_node * self.job.nodes,
            "timeout_min": self.job.time_limit_min,
            "signal_delay_s": self.job.signal_before_limit_s,
            "stderr_to_stdout": True,
        }

    def _setup(self) -> list[str]:
        # submitit puts the pickle into place when sbatch has answered. A job whose submitter died before that, or
        # whose answer was lost, would wait for it in vain: it takes its own copy.
        ours = shlex.quote(f"{self.folder}/{PICKLE}")
        its = shlex.quote(f"{self.folder}/") + '"$SLURM_JOB_ID"_submitted.pkl'
        link = f"ln -f {ours} {its} 2>/dev/null || cp -f {ours} {its}"
        unset = [] if {"ALL", "LD_LIBRARY_PATH"} & set(self.export) else ["unset LD_LIBRARY_PATH"]
        return [link, *self.setup, DETECT_GRACE, *exit_trap(self.folder), *unset]

    def _tasks(self) -> list[str]:
        # srun of 22.05 and 23.02 does not take the job's value over; submitit does not pass it either.
        cpus = [f"--cpus-per-task={self.job.cpus_per_node}"] if self.job.cpus_per_node else []
        return [*cpus, *(["--ntasks-per-node=1"] if self.spares else [])]

    def _additional(self) -> dict[str, Any]:
        # True becomes a bare flag. The config refuses the keys that stand here.
        extra = {key.replace("_", "-"): value or True for key, value in self.job.sbatch.items()}
        extra.pop("exclude", None)  # it would replace `self.exclude`, which has these nodes too
        required = hostlist.expand(str(extra.pop("nodelist", "")))
        if kept := [node for node in required if node not in self.exclude]:  # Slurm refuses a node in both
            extra["nodelist"] = ",".join(kept)
        if self.spares:  # a range of nodes has no fixed number of tasks
            names = {"gpus-per-task": "gpus-per-node"}
            fixed = {"ntasks", "tasks-per-node"}
            extra = {names.get(key, key): value for key, value in extra.items() if key not in fixed}
            extra["nodes"] = (
                f"{self.agents - self.spares}-{self.agents}"  # submitit's own takes only a number
            )
        return extra | {
            "no-requeue": True,
            "no-kill": True,
            "open-mode": "append",
            "propagate": "NONE",
            "chdir": self.chdir,
            "export": "ALL",
        }


def build_request(run: RunDir, config: RunConfig, attempt: int, exclude: Sequence[str] = ()) -> Request:
    """The request for one attempt; `exclude` are nodes left out on evidence, on top of the config's."""
    job = config.job
    secrets = config.alerts.secrets
    # A restore happens where the ranks are, and so does staging.
    mirror = CREDENTIALS if config.metadata.bucket[0] or config.data.stored else ()
    names = [*EXPORTED, *mirror, *config.trackers.variables, *job.inherited]
    exported = tuple(
        name
        for name in dict.fromkeys(names)
        if name not in secrets and not (job.image and name in NOT_INSIDE)
    )
    return Request(
        name=run.run_id,
        tag=attempt_tag(run.run_id, attempt),
        folder=str(run.attempt(attempt).submission),
        chdir=str(run.path),
        agents=job.nodes + job.spare_nodes,
        spares=job.spare_nodes,
        job=job,
        exclude=tuple(dict.fromkeys([*job.excluded, *exclude])),
        # The submitter has only what the run inherits.
        export=("ALL",) if job.inherit_environment else exported,
        container=tuple(srun_options(config, run)),
        python=python(config, run, sys.executable),
        setup=tuple(setup_lines(config)),
    )
