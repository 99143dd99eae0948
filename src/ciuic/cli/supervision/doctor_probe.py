"""One probe of `ciuic doctor`, with the arguments PROBE ROOT CONFIG, in a process that may be killed; JSON on stdout."""

import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path

from ciuic.cli.launch.settings import load_recipe
from ciuic.config import RunConfig, load
from ciuic.messages import with_codes
from ciuic.node.logind import read_logind, shm_is_private
from ciuic.supervisor.doctor.connectivity import probe_alerts, probe_copies
from ciuic.supervisor.doctor.container import probe_container
from ciuic.supervisor.doctor.cuda import probe_cuda
from ciuic.supervisor.doctor.finding import Finding
from ciuic.supervisor.doctor.gpus import probe_gpus
from ciuic.supervisor.doctor.logout import judge_logout
from ciuic.supervisor.doctor.machine import judge_machine, measure_machine
from ciuic.supervisor.doctor.packages import judge_packages, measure_packages
from ciuic.supervisor.doctor.slurm import probe_slurm
from ciuic.supervisor.doctor.storage import judge_storage, measure_storage
from ciuic.supervisor.doctor.write_visibility import probe_news
from ciuic.supervisor.service.unit import Unit

_USER_UNIT = Unit(system=False, prefix=Path(), destdir=None)
Probe = Callable[[Path, RunConfig | None], list[Finding]]
PROBES: dict[str, Probe] = {
    "slurm": lambda _, config: probe_slurm(config),
    "storage": lambda root, _: judge_storage(measure_storage(root)),
    "news": lambda root, _: probe_news(root, os.environ),
    "packages": lambda _, config: [
        *judge_packages(measure_packages(), config),
    ],
    "machine": lambda _, config: [
        *judge_machine(measure_machine()),
        *judge_logout(
            read_logind(),
            user_service=os.path.exists(_USER_UNIT.path),  # noqa: PTH110 - never raises
            private_shm=shm_is_private(),
        ),
        probe_cuda(config),
        probe_gpus(),
    ],
    "container": lambda _, config: probe_container(config),
    "alerts": lambda _, config: probe_alerts(config or RunConfig()),
    "copies": lambda _, config: probe_copies(config or RunConfig()),
}


def main(arguments: Sequence[str]) -> int:
    """The configuration was checked by the caller, which reports its problems."""
    probe, root, recipe = arguments
    loader = load_recipe if probe == "slurm" else load  # only this one may wait for Slurm
    config = loader(Path(recipe)) if recipe else None
    print(json.dumps([with_codes(asdict(finding)) for finding in PROBES[probe](Path(root), config)]))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
