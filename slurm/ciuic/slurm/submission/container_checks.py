"""What would keep a job's container from starting, as far as this machine can tell."""

import os
import shutil
from collections.abc import Iterator

from ciuic.config.sections.job import Job
from ciuic.messages import Message


def container_doubts(job: Job) -> Iterator[tuple[str, str]]:
    """(setting, sentence) for each. None is certain: compute nodes may have files that this machine lacks."""
    if not job.image:
        return
    if job.image.startswith("/") and not os.access(job.image, os.F_OK):
        yield "job.image", Message("container.image_missing", path=job.image)
    if job.image.endswith(".sif") and job.container == "pyxis":
        yield "job.container", Message("container.wrong_runtime", path=job.image)
    if job.container == "apptainer" and not shutil.which("apptainer"):
        yield "job.container", Message("container.apptainer_missing")
    for source in dict.fromkeys(mount.partition(":")[0] for mount in job.mounts):
        if not os.access(source, os.F_OK):
            yield "job.mounts", Message("container.mount_missing", path=source)
