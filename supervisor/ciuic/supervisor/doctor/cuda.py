"""Checks that the installed torch can use this machine's NVIDIA driver."""

import os

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.messages import Message
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped
from ciuic.system.cuda_version import CudaSeen, judge_cuda, measure_cuda

_ID = "machine.cuda"


def probe_cuda(config: RunConfig | None) -> Finding:
    """With the workers' variables, which may name forward compatibility libraries."""
    if config is None:
        return cuda_finding(measure_cuda(), None)
    if not config.job.gpus_per_node:
        return skipped(_ID, Message("doctor.cuda_not_needed"))
    if config.job.image:
        return skipped(_ID, Message("doctor.cuda_in_image"))
    return cuda_finding(measure_cuda({**os.environ, **config.job.environment_on(os.environ)}), config)


def cuda_finding(seen: CudaSeen, config: RunConfig | None) -> Finding:
    """`config` is None or wants GPUs. Only a warning where the workers may have another torch or driver."""
    torch, driver = seen.torch, seen.driver
    if torch is None or torch.other_gpus:
        return skipped(_ID, Message("doctor.cuda_no_torch"))
    if (mismatch := judge_cuda(seen)) and (config or driver):
        ours = config is not None and not config.job.command
        here = config is not None and (not executor_of(config.job).scheduler or "SLURM_JOB_ID" in os.environ)
        return Finding(
            id=_ID,
            state=State.FAIL if ours and (here or mismatch.everywhere) else State.WARN,
            what=mismatch.what,
            why=Message("doctor.cuda_why"),
            fix=mismatch.fix,
        )
    if driver is None:
        return skipped(_ID, Message("doctor.cuda_no_driver", cuda=torch.cuda or "-"))
    line = Message("doctor.cuda_ok", cuda=torch.cuda, supported=driver.cuda)
    return ok(
        _ID, Message("doctor.cuda_through", line=line, library=driver.library) if driver.library else line
    )
