"""Checks a recipe's request against the limits of its partition, QOS and account."""

from collections.abc import Iterator

from ciuic.config import RunConfig
from ciuic.formats.slurm_reasons import remedy
from ciuic.messages import Message, join
from ciuic.slurm.limits.defaults import too_few_cpus
from ciuic.slurm.limits.demand import demand_of
from ciuic.slurm.limits.review import objections, possible_spares
from ciuic.slurm.limits.site import Site
from ciuic.slurm.submission.clusters import cluster_problems
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped

_ID = "slurm.limits"


def judge_limits(site: Site, config: RunConfig) -> Iterator[Finding]:
    """A failure where `submit` would refuse, a warning where it would warn."""
    demand, wanted = demand_of(config.job), config.job.spare_nodes
    if problems := cluster_problems(config.job):
        yield Finding(id=_ID, state=State.FAIL, what=str(problems[0]))
    elif found := objections(site, demand):
        yield Finding(
            id=_ID,
            state=State.FAIL if any(item.certain for item in found) else State.WARN,
            what=join([item.what for item in found]),
            why=Message("limits.doctor_why"),
            fix=join(dict.fromkeys(remedy(item.subject) for item in found)),
        )
    elif not site.partitions or (site.has_accounting and site.qos is None):
        yield skipped(_ID, Message("limits.doctor_unknown"))
    else:
        yield ok(_ID, Message("limits.doctor_ok"))
    if (spares := possible_spares(site, demand, wanted)) < wanted:
        what = Message("limits.fewer_spares", possible=spares, wanted=wanted)
        yield Finding(id="slurm.spares", state=State.WARN, what=what)
    for text in too_few_cpus(site, demand, config):
        yield Finding(id="slurm.cpus", state=State.WARN, what=text)
