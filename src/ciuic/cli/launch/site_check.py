"""Checks a request against the cluster before a run is created."""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from ciuic.cli.options import echo
from ciuic.config import ConfigError, Problem, RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.formats.slurm_reasons import remedy, setting_of
from ciuic.messages import Message, join
from ciuic.slurm.limits.defaults import too_few_cpus, too_little_memory
from ciuic.slurm.limits.demand import Demand, demand_of
from ciuic.slurm.limits.review import objections, possible_spares
from ciuic.slurm.limits.rules import Objection
from ciuic.slurm.limits.site import PARTITIONS, SLURM_S, Site, read_site
from ciuic.slurm.sbatch.spares import obstacle
from ciuic.slurm.sbatch.stored import read_submission
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.slurm.submission.submit import unconfigured
from ciuic.system.errors import located, warning


def check_site(config: RunConfig, store: Callable[[RunDir], None], *, source: str, refuse: bool) -> None:
    """Print warnings. `store` writes a script's files. A Slurm that does not answer is no obstacle.

    Raises:
        ConfigError: with `refuse`, the job can certainly never start.
    """
    if not executor_of(config.job).scheduler or config.job.allocation:
        return
    ask = QueryDeadline(SLURM_S)
    if no_cluster := _no_cluster(ask):
        if refuse:
            raise ConfigError(source, [Problem(where="job.executor", what=no_cluster)])
        echo(warning(no_cluster), err=True)
    site, demand = Site() if no_cluster else read_site(ask), _demand(config, store)
    if not config.job.script:
        check_spares(config.job, demand, " ".join(config.job.command), source)
    found = objections(site, demand)
    problems = [_problem(item) for item in found]
    if refuse and any(item.certain for item in found):
        raise ConfigError(source, problems)
    doubts = [located(item.where, Message("limits.may_never_start", why=item.what)) for item in problems]
    for text in (*doubts, *_shortages(site, demand, config)):
        echo(warning(text), err=True)
    if ask.silent:
        echo(warning(Message("limits.unchecked", why=ask.silent)), err=True)


def _no_cluster(ask: QueryDeadline) -> str:
    conf = os.environ.get("SLURM_CONF")
    if conf is not None and not os.path.lexists(conf):  # each of Slurm's clients would wait a minute for it
        why = Message("submit.conf_missing", path=conf) if conf else Message("submit.conf_empty")
        return Message("submit.unconfigured", why=why)
    if len({Path(shutil.which(name) or "").parent for name in ("sbatch", "scontrol")}) > 1:
        return ""  # sbatch may be a wrapper that submits elsewhere
    answer = ask(PARTITIONS)  # `read_site` gets the same answer without asking again
    return unconfigured(answer.err) if answer and answer.code else ""


def check_spares(job: Job, demand: Demand, text: str, source: str) -> None:
    if job.spare_nodes and job.launch_mode == "once" and (why := obstacle(demand.options, text)):
        raise ConfigError(source, [Problem(where="job.spare_nodes", what=why)])


def _problem(objection: Objection) -> Problem:
    where = setting_of(objection.subject).partition("=")[0]
    return Problem(where=where, what=join([objection.what, remedy(objection.subject)]))


def _shortages(site: Site, demand: Demand, config: RunConfig) -> Iterator[str]:
    wanted = config.job.spare_nodes
    if (spares := possible_spares(site, demand, wanted)) < wanted:
        yield located("job.spare_nodes", Message("limits.fewer_spares", possible=spares, wanted=wanted))
    yield from too_little_memory(site, demand, config)
    yield from too_few_cpus(site, demand, config)


def _demand(config: RunConfig, store: Callable[[RunDir], None]) -> Demand:
    if not config.job.script:
        return demand_of(config.job)
    with TemporaryDirectory() as folder:
        scratch = RunDir(path=Path(folder))
        store(scratch)
        return demand_of(config.job, read_submission(scratch))
