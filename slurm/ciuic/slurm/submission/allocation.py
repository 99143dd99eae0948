"""Starts an attempt as a step of an allocation that the user already has (`job.allocation`), in place of sbatch."""

import os
import re
import select
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ciuic.config import RunConfig
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.slurm.sbatch.job_output import launch_lines
from ciuic.slurm.sbatch.request import batch_script
from ciuic.slurm.sbatch.spares import MEMBERS
from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler import steps as _steps
from ciuic.slurm.scheduler.timeouts import QueryDeadline, unheard
from ciuic.slurm.submission.request import SRUN, Request, build_request
from ciuic.slurm.submitit_entry import START_AGENT
from ciuic.system import hostlist
from ciuic.system.installation import module_command

_ASK_S = 10.0
_START_S = 20  # an attempt that would have to save sooner than this is not started
_POLL_S = 0.25
# A command's own srun would take these for its options.
_OF_STEP = (
    "SLURM_STEP* SLURM_SRUN* SLURM_CPU_BIND* SLURM_MEM_* SLURM_NTASKS* SLURM_PMI* SLURM_TRES* SLURM_DIST*"
)


@dataclass(frozen=True, kw_only=True)
class Allocation:
    """A running job. `limit_s`, `left_s`: None without a time limit. `tasks`: what salloc or sbatch would export."""

    job_id: str
    nodes: tuple[str, ...]
    gpus_per_node: int
    limit_s: int | None
    left_s: int | None
    tasks: Mapping[str, str]


def read_allocation(job_id: str) -> Allocation | None:
    """None if the job does not run, or is another user's.

    Raises:
        OSError: Slurm does not answer.
    """
    ask = QueryDeadline(_ASK_S)
    answer = ask(["scontrol", "--all", "-o", "show", "job", job_id])
    if answer is None or (answer.code and "invalid job id" not in answer.err.lower()):
        raise OSError(ask.silent if unheard(answer) or answer is None else answer.err.strip())
    return parse_allocation(answer.out)


def parse_allocation(text: str) -> Allocation | None:
    """From one line of `scontrol -o show job`."""
    found = dict(reversed(re.findall(r"(?:^|\s)([A-Z][\w/:]*)=(\S*)", text)))  # people's text comes later
    if found.get("JobState") not in {"RUNNING", "CONFIGURING"} or f"({os.getuid()})" not in found["UserId"]:
        return None
    nodes = hostlist.expand(found["NodeList"])
    gpus = re.search(r"gres/gpu=(\d+)", found.get("AllocTRES") or found.get("TRES", ""))
    per_node = re.search(r"gpu(?::\D[^:,]*)?(?:[:=](\d+))?", found.get("TresPerNode", ""))
    limit_s, used_s = _seconds(found["TimeLimit"]), _seconds(found["RunTime"]) or 0
    tasks = {
        "SLURM_NTASKS": found.get("NumTasks", ""),
        "SLURM_NTASKS_PER_NODE": found.get("NtasksPerN:B:S:C", "").partition(":")[0],
        "SLURM_CPUS_PER_TASK": found.get("CPUs/Task", ""),
    }
    return Allocation(
        job_id=found["JobId"],
        nodes=nodes,
        gpus_per_node=int(gpus[1]) // len(nodes) if gpus else int(per_node[1] or 1) if per_node else 0,
        limit_s=limit_s,
        left_s=None if limit_s is None else limit_s - used_s,
        tasks={name: value for name, value in tasks.items() if value.isdecimal() and int(value)},
    )


def _seconds(text: str) -> int | None:
    found = re.fullmatch(r"(?:(\d+)-)?(\d+):(\d+):(\d+)", text)
    return found and sum(
        int(part or 0) * unit for part, unit in zip(found.groups(), (86_400, 3600, 60, 1), strict=True)
    )


def _until_save_s(allocation: Allocation, job: Job) -> int | None:
    if allocation.left_s is None or allocation.limit_s is None:
        return None
    return allocation.left_s - min(job.signal_before_limit_s, allocation.limit_s // 4)


def _usable(allocation: Allocation, exclude: Sequence[str]) -> list[str]:
    excluded = hostlist.expand(",".join(exclude))
    return [node for node in allocation.nodes if node not in excluded]


def obstacle(allocation: Allocation | None, job: Job, exclude: Sequence[str] = ()) -> str:
    """Why no attempt can start there; empty if one can."""
    if allocation is None:
        return Message("allocation.ended", job=job.allocation)
    if (seconds := _until_save_s(allocation, job)) is not None and seconds < _START_S:
        return Message("allocation.ending", job=job.allocation, seconds=allocation.left_s)
    if len(nodes := _usable(allocation, [*job.excluded, *exclude])) < job.nodes:
        return Message("allocation.too_small", job=job.allocation, usable=len(nodes), wanted=job.nodes)
    return ""


def step_command(run: RunDir, job: Job, request: Request, attempt: int, allocation: Allocation) -> list[str]:
    """The srun of the agents. `timeout` sends the signal that sbatch's `--signal` would, and srun passes it on."""
    nodes = _usable(allocation, request.exclude)[: request.agents]
    if job.launch_mode == "once":
        first, task = nodes[:1], _as_batch_step(run, job, attempt, allocation, nodes)
    else:
        start = f"run_dir, attempt = {str(run.path)!r}, {attempt}{START_AGENT}"
        first, task = nodes, [*request.container, *shlex.split(request.python), "-P", "-c", start]
    seconds = _until_save_s(allocation, job)
    return [
        *(["timeout", "--foreground", "--signal=USR1", str(seconds)] if seconds else []),
        "srun",
        f"--jobid={allocation.job_id}",
        f"--job-name={_steps.step_name(run, attempt)}",
        f"--nodelist={','.join(first)}",
        f"--nodes={len(first)}",
        f"--ntasks={len(first)}",
        "--ntasks-per-node=1",
        "--overlap",
        "--whole",
        "--mem=0",
        "--mpi=none",
        "--cpu-bind=none",
        "--input=none",
        f"--output={request.folder}/%j_%t_log.out",
        "--open-mode=append",
        f"--chdir={job.workdir or run.path}",
        *SRUN,
        *task,
    ]


def _as_batch_step(
    run: RunDir, job: Job, attempt: int, allocation: Allocation, nodes: Sequence[str]
) -> list[str]:
    """The agent with the variables of a batch step on these nodes, from which the command starts its own steps."""
    variables = {
        **dict.fromkeys(("SLURM_JOB_NODELIST", "SLURM_NODELIST"), ",".join(nodes)),
        **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES"), str(job.nodes)),
        **(allocation.tasks if job.nodes == len(allocation.nodes) else {}),
        **({MEMBERS: str(job.nodes)} if len(nodes) > job.nodes else {}),
        "SLURM_OVERLAP": "1",
    }
    unset = " ".join(f'"${{!{pattern[:-1]}@}}"' for pattern in _OF_STEP.split())
    folder = str(run.attempt(attempt).submission)
    script = batch_script([], module_command("ciuic.agent", run.path, attempt), folder, variables)
    return [
        "/bin/bash",
        "-c",
        f"unset {unset} SLURM_NPROCS SLURM_TASKS_PER_NODE; exec >/dev/null 2>&1\n{script}",
    ]


def start_step(
    run: RunDir,
    config: RunConfig,
    attempt: int,
    exclude: Sequence[str],
    *,
    allocation: Allocation,
    environment: Mapping[str, str],
) -> dict[str, str]:
    """Start srun detached, and wait until Slurm lists its step. The answer has the form of the submitter's."""
    request = build_request(run, config, attempt, exclude)
    environment = request.environment(environment) | {_steps.STEP_NAME: _steps.step_name(run, attempt)}
    log = run.attempt(attempt).submission / f"{allocation.job_id}_0_log.out"
    script = "\n".join([*request.setup, '"$@" &'])
    command = step_command(run, config.job, request, attempt, allocation)
    reader, writer = os.pipe()  # srun holds the writing end for as long as it lives
    with os.fdopen(reader, "rb") as exited:
        with os.fdopen(writer, "wb"), log.open("ab") as output:
            subprocess.run(
                ["/bin/bash", "-p", "-c", script, "bash", *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=run.path,
                env=environment,
                start_new_session=True,
                pass_fds=(writer,),
                check=False,
            )
        deadline, over = time.monotonic() + config.supervisor.submit_timeout_s, False
        while not over and time.monotonic() < deadline:
            over = bool(select.select([exited], [], [], _POLL_S)[0])
            if steps := _steps.steps_of(run, attempt, squeue.ask):
                return {"job_id": steps[0].step_id}
    if not over:
        raise subprocess.TimeoutExpired(command, config.supervisor.submit_timeout_s)  # it may still start
    if run.attempt(attempt).claim.exists():
        return {"job_id": _steps.unknown_id(allocation.job_id)}
    return {
        "error": "\n".join(launch_lines(run.attempt(attempt))[-10:]).strip() or Message("submit.no_output")
    }
