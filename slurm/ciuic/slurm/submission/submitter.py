"""`python -P -m ciuic.slurm.submission.submitter`: the only place that imports submitit. Prints one line of JSON.

    python -P -m ciuic.slurm.submission.submitter submit RUN_DIR ATTEMPT [EXCLUDED_NODE …]   {"job_id": …} or {"error": …}
    python -P -m ciuic.slurm.submission.submitter render RUN_DIR ATTEMPT <run.toml           {"script": …}

A process of its own, because the local executor's controller stays in the session of whoever starts it, and because
submitit reads SUBMITIT_PREEMPT_SIGNAL when it is imported.
"""

import json
import os
import re
import shlex
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.config import RunConfig, read_resolved
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.limits.demand import demand_of
from ciuic.slurm.limits.review import possible_spares
from ciuic.slurm.limits.site import SLURM_S, read_site
from ciuic.slurm.sbatch.stored import read_submission
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.slurm.search_paths import stored_paths
from ciuic.slurm.submission.batch import BatchSubmission
from ciuic.slurm.submission.request import PICKLE, Request, build_request
from ciuic.slurm.submission.submit import classify
from ciuic.slurm.submitit_entry import START_AGENT

_CONTROLLER_BUSY = re.compile(r"temporarily|unable to contact|try again", re.IGNORECASE)


def _submit(request: Request, run: RunDir, attempt: int, kind: str) -> dict[str, Any]:
    from submitit import LocalExecutor, SlurmExecutor  # noqa: PLC0415
    from submitit.core.utils import (  # noqa: PLC0415
        DelayedSubmission,
        FailedJobError,
        FailedSubmissionError,
    )

    call = (exec, START_AGENT, {"run_dir": str(run.path), "attempt": attempt})
    try:
        if kind == "slurm":
            DelayedSubmission(*call).dump(Path(request.folder) / PICKLE)
            executor = SlurmExecutor(request.folder, python=request.python)
            executor.update_parameters(**request.slurm())
            environment = request.environment(os.environ)  # submitit gives sbatch this process's
            os.environ.clear()
            os.environ.update(environment)
        else:
            executor = LocalExecutor(request.folder, python=request.python)
            executor.update_parameters(**request.local())
        job = executor.submit(*call)
    except (FailedJobError, FailedSubmissionError, RuntimeError, OSError) as error:
        return {"error": str(error) or type(error).__name__}
    return {"job_id": job.job_id}


def _submit_to_slurm(request: Request, run: RunDir, attempt: int, job: Job) -> dict[str, Any]:
    """With the spares that the site's limits allow, and once more without any if sbatch refuses that."""

    def submit(spares: int) -> dict[str, Any]:
        sized = replace(request, agents=job.nodes + spares, spares=spares)
        if job.launch_mode == "once":
            return BatchSubmission(run, job, sized, attempt).submit()
        return _submit(sized, run, attempt, "slurm")

    # The container runtime must be the one of the submitting shell. Without an image, the agent restores PATH.
    if job.image and (path := stored_paths(run).get("PATH")):
        request = replace(request, setup=(f'export PATH={shlex.quote(path)}:"$PATH"', *request.setup))
    spares = job.spare_nodes and possible_spares(
        read_site(QueryDeadline(SLURM_S)), demand_of(job, read_submission(run)), job.spare_nodes
    )
    answer = submit(spares)
    error = answer.get("error", "")
    refused = "sbatch: error" in error and not classify(error).doubtful
    if spares and refused and not _CONTROLLER_BUSY.search(error):
        return submit(0)
    return answer


def _render(request: Request) -> dict[str, Any]:
    from submitit.slurm.slurm import _make_sbatch_string  # noqa: PLC0415 - the executor itself needs srun

    command = f"{request.python} -u -m submitit.core._submit {shlex.quote(request.folder)}"
    return {"script": _make_sbatch_string(command=command, folder=request.folder, **request.slurm())}


def main(arguments: list[str]) -> int:
    """Carry out one order; the exit code only says whether a line was printed."""
    os.environ.setdefault("SUBMITIT_PREEMPT_SIGNAL", "USR1")
    order, path, number, *exclude = arguments
    run, attempt = RunDir(path=Path(path)), int(number)
    if order == "render":  # of a run that does not exist yet
        config = RunConfig.model_validate(tomllib.loads(sys.stdin.read()))
    else:
        config = read_resolved(run.config)
    request = build_request(run, config, attempt, exclude)
    answer: dict[str, Any]
    if order == "render" and executor_of(config.job).scheduler and config.job.launch_mode == "once":
        answer = {"script": BatchSubmission(run, config.job, request, attempt).script()}
    elif order == "render":
        answer = _render(request)
    elif executor_of(config.job).scheduler:
        answer = _submit_to_slurm(request, run, attempt, config.job)
    else:
        answer = _submit(request, run, attempt, "local")
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
