"""Checks of the Slurm clients and controller."""

import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.messages import Message
from ciuic.slurm.limits.site import Site, parse_config, read_site
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.supervisor.doctor.clients import ask
from ciuic.supervisor.doctor.container import judge_unpacking
from ciuic.supervisor.doctor.finding import Finding, State, failure, ok, skipped, warning
from ciuic.supervisor.doctor.slurm_limits import judge_limits
from ciuic.supervisor.doctor.slurm_memory import judge_default_memory
from ciuic.supervisor.doctor.slurm_preemption import judge_preemption
from ciuic.supervisor.doctor.slurm_settings import judge_settings

_CLIENTS = ("sbatch", "squeue", "scontrol", "scancel", "sinfo")
_OLDEST = (20, 11)
_ASK_S = 12.0  # a client gives up on a silent controller after about nine


@dataclass(frozen=True, kw_only=True)
class SlurmSeen:
    """`site` is None when the controller did not answer; then `problem` says how."""

    missing: tuple[str, ...] = ()
    version: str = ""
    site: Site | None = None
    problem: str = ""


def measure_slurm(which: Callable[[str], str | None] = shutil.which) -> SlurmSeen:
    """Ask the clients; each call has a limit. The site is read only from a controller that has answered."""
    missing = tuple(name for name in _CLIENTS if which(name) is None)
    if "scontrol" in missing:
        return SlurmSeen(missing=missing)
    version, _ = ask(_ASK_S, "scontrol", "--version")
    text, problem = ask(_ASK_S, "scontrol", "show", "config")
    # Without a visible partition, `read_site` leaves the configuration empty.
    site = None if problem else replace(read_site(QueryDeadline(_ASK_S)), config=parse_config(text))
    return SlurmSeen(missing=missing, version=version.strip(), site=site, problem=problem)


def probe_slurm(config: RunConfig | None) -> list[Finding]:
    """What concerns this recipe, or, without one, any that will be run."""
    if config is not None and not executor_of(config.job).scheduler:
        return [skipped("slurm.clients", Message("doctor.slurm_not_needed", executor=config.job.executor))]
    seen = measure_slurm()
    found = judge_slurm(seen, config)
    if config is not None and seen.site is not None and not seen.missing:
        found += judge_limits(seen.site, config)
    return found


def judge_slurm(seen: SlurmSeen, config: RunConfig | None) -> list[Finding]:
    """What the settings mean for a run; all is said as a warning when no recipe asks for Slurm."""
    needed = config is not None and executor_of(config.job).scheduler
    if len(seen.missing) == len(_CLIENTS) and not needed:
        return [skipped("slurm.clients", Message("doctor.no_slurm"))]
    if seen.missing:
        what = Message("doctor.clients_missing", names=", ".join(seen.missing))
        return [failure("slurm.clients", what, "doctor.clients")]
    found = [
        ok("slurm.clients", Message("doctor.clients_ok")),
        *([_version(seen.version)] if seen.version else []),
    ]
    if seen.site is None:
        what = Message("doctor.controller_down", error=seen.problem)
        down = warning("slurm.controller", what, "doctor.controller")
        return [*found, replace(down, state=State.FAIL) if needed else down]
    cluster = seen.site.config.get("ClusterName", "?")
    found.append(ok("slurm.controller", Message("doctor.controller_ok", cluster=cluster)))
    return [
        *found,
        *judge_settings(seen.site.config, config),
        *judge_unpacking(seen.site.config, config),
        *judge_preemption(seen.site, config),
        *judge_default_memory(seen.site, config),
    ]


def _version(text: str) -> Finding:
    numbers = re.search(r"(\d+)\.(\d+)", text)
    if numbers is None or (int(numbers[1]), int(numbers[2])) >= _OLDEST:
        return ok("slurm.version", text)
    return warning("slurm.version", text, "doctor.slurm_old")
