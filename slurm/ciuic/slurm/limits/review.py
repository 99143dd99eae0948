"""What a site's limits mean for a request: objections, the spares it can have, its longest time. Pure."""

from dataclasses import replace

from ciuic.messages import Message
from ciuic.slurm.limits.demand import Demand
from ciuic.slurm.limits.rules import Objection, Placement
from ciuic.slurm.limits.site import Site


def objections(site: Site, demand: Demand) -> list[Objection]:
    """Why the job can never start; empty if one of its partitions may run it, or Slurm did not answer."""
    found = _unknown_names(site, demand)
    each = [list(placement.objections()) for placement in _placements(site, demand)]
    if each and all(each):
        everywhere = all(any(item.certain for item in items) for items in each)
        # A reservation brings its own nodes and rules.
        excused = found or site.rewrites_requests or demand.option("reservation") or not site.config
        certain = everywhere and not excused
        found += [replace(item, certain=item.certain and certain) for items in each for item in items]
    return list(dict.fromkeys(found))


def possible_spares(site: Site, demand: Demand, wanted: int) -> int:
    """The most spares with which the job stays within the limits of one of its partitions."""
    fitting = [item for item in _placements(site, demand) if _fits(item, demand.nodes)]
    counts = range(wanted, -1, -1)
    return next((n for n in counts if any(_fits(item, demand.nodes + n) for item in fitting)), wanted)


def longest_minutes(site: Site, demand: Demand) -> int:
    """The longest time limit that all the job's partitions grant; 0 if there is no limit."""
    limits = (limit for item in _placements(site, demand) for limit in item.limits(demand.nodes))
    return min((limit.allowed for limit in limits if limit.subject == "time"), default=0)


def _placements(site: Site, demand: Demand) -> list[Placement]:
    return [Placement(site, item, demand) for item in site.partitions_named(demand.option("partition"))]


def _fits(placement: Placement, nodes: int) -> bool:
    """Only what more nodes can exceed counts."""
    grown = zip(placement.limits(nodes), placement.limits(nodes + 1), strict=True)
    return all(now.requested <= now.allowed for now, more in grown if more.requested > now.requested)


def _unknown_names(site: Site, demand: Demand) -> list[Objection]:
    """Not certain: PrivateData hides partitions and reservations. sbatch refuses an unknown name at once."""
    found = []
    partitions = [item["PartitionName"] for item in site.partitions] or None
    for subject, known in (("partition", partitions), ("reservation", site.reservations)):
        for name in filter(None, demand.option(subject).split(",")):
            if known is not None and name not in known:
                what = Message(f"limits.unknown_{subject}", name=name, known=", ".join(known[:20]) or "-")
                found.append(Objection(subject=subject, what=what, certain=False))
    return found
