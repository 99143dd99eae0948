"""Network settings of the submitting shell that a Slurm job will not receive."""

from collections.abc import Iterator, Mapping

from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.system.errors import located, warning

_PREFIXES = ("NCCL_", "TORCH_NCCL_", "GLOO_", "UCX_", "FI_")  # the last two configure NCCL's network plugins
# Environment modules and images set these to describe an installation; no library reads them at run time.
_INSTALLATION = ("_VERSION", "_HOME", "_ROOT", "_DIR")


def dropped_variable_warnings(job: Job, environment: Mapping[str, str]) -> Iterator[str]:
    """One warning that names them all, without their values. A local job inherits everything."""
    passed = {*job.inherited, *job.environment}
    names = sorted(
        name
        for name in environment
        if name.startswith(_PREFIXES) and not name.endswith(_INSTALLATION) and name not in passed
    )
    if names and executor_of(job).scheduler and not job.inherit_environment:
        yield warning(located("job.export", Message("launch.variables_dropped", names=", ".join(names))))
