"""Checks of a recipe's container image and of Apptainer."""

import os
import re
from collections.abc import Mapping

from ciuic.config import RunConfig
from ciuic.config.sections.job import Job
from ciuic.messages import Message, code_of
from ciuic.slurm.submission.container import SIGNALS_EVERY_PROCESS, explicit_mounts, mounts_image
from ciuic.slurm.submission.container_checks import container_doubts
from ciuic.supervisor.doctor.clients import ask
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped, warning

_START_S = 30.0
_START = "container.start"


def probe_container(config: RunConfig | None) -> list[Finding]:
    """Nothing for a recipe without an image."""
    if config is None or not config.job.image:
        return []
    job = config.job
    found = [
        Finding(
            id="container." + {"job.container": "runtime"}.get(setting, setting.removeprefix("job.")),
            state=State.WARN,
            what=text,
            why=Message("container.why"),
            fix=Message("container.fix", setting=setting),
        )
        for setting, text in container_doubts(job)
    ]
    if found or job.container != "apptainer" or not job.image.startswith("/"):
        return [*found, skipped(_START, Message("container.not_tried", image=job.image))]
    return [_start(job)]


def judge_unpacking(cluster: Mapping[str, str], config: RunConfig | None) -> list[Finding]:
    """`cluster`: `scontrol show config` by name."""
    settings = (f"{name} = {value}" for name, value in cluster.items())
    setting = next((text for text in settings if re.match(SIGNALS_EVERY_PROCESS, text, re.IGNORECASE)), "")
    if config is None or not setting or not mounts_image(config.job) or os.path.isdir(config.job.image):  # noqa: PTH112 - "" is no directory
        return []
    return [
        warning("container.unpacked", Message("container.unpacked", setting=setting), "container.unpacked")
    ]


def _start(job: Job) -> Finding:
    binds = [word for mount in explicit_mounts(job) for word in ("--bind", mount)]
    python = [job.image_python, "-P", "-c", "import ciuic"]
    command = ["apptainer", "--silent", "exec", "--no-home", *binds, "--pwd", "/", job.image, *python]
    _, problem = ask(_START_S, *command)
    if not problem:
        return ok(_START, Message("container.starts", image=job.image, python=job.image_python))
    if code_of(problem) == "doctor.client_timeout":
        return skipped(_START, problem)
    return Finding(
        id=_START,
        state=State.FAIL,
        what=Message("container.start_failed", image=job.image, error=problem),
        why=Message("container.why"),
        fix=Message("container.start_fix"),
    )
