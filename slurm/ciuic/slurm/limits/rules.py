"""Which limits apply to a request in a partition, and which of them it exceeds. Pure.

Of one kind of limit Slurm takes the first that is set: in the partition's QOS, the job's QOS (these two swap with
the flag OverPartQOS), the association. The partition's own limits hold as well, unless a flag of the QOS lifts them.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ciuic.messages import Message
from ciuic.slurm.limits.demand import Demand, amount_of, minutes_of
from ciuic.slurm.limits.site import Record, Site

_SUBJECTS = {"node": "nodes", "cpu": "cpus", "mem": "memory", "gres/gpu": "gpus"}


@dataclass(frozen=True, kw_only=True)
class Objection:
    """`subject` as in `ciuic.formats.slurm_reasons`. `certain`: False if something unseen may lift the limit."""

    subject: str
    what: str
    certain: bool = True


@dataclass(frozen=True, kw_only=True)
class Limit:
    """`requested` and `allowed` are minutes, MiB or a count. `source` names the limit as Slurm does."""

    subject: str
    requested: int
    allowed: int
    source: str
    certain: bool = True


@dataclass(frozen=True)
class Placement:
    """A request in one partition."""

    site: Site
    partition: Record
    demand: Demand

    def objections(self) -> Iterator[Objection]:
        yield from self._access()
        for limit in self.limits(self.demand.nodes):
            if limit.requested > limit.allowed:
                what = Message(
                    f"limits.exceeds_{limit.subject}",
                    requested=limit.requested,
                    allowed=limit.allowed,
                    source=limit.source,
                )
                yield Objection(subject=limit.subject, what=what, certain=limit.certain)

    def limits(self, nodes: int) -> Iterator[Limit]:
        """All that are set, for a job of this many nodes."""
        found = (*self._of_partition(nodes), *self._of_hardware(), *self._of_accounting(nodes))
        return (limit for limit in found if limit.allowed or limit.subject == "gpus")

    @property
    def _name(self) -> str:
        return self.partition["PartitionName"]

    @property
    def _account(self) -> str:
        default = self.site.associations[0]["DefaultAccount"] if self.site.associations else ""
        return (self.demand.option("account") or default).lower()

    @property
    def _association(self) -> Record:
        """The user's own for this account; one for this partition goes first. Empty if there is none."""
        found = [item for item in self.site.associations or () if item["Account"].lower() == self._account]
        names = (self._name.lower(), "")
        return next((item for name in names for item in found if item["Partition"].lower() == name), {})

    @property
    def _qos_name(self) -> str:
        """Empty if it is not known."""
        if named := self.demand.option("qos") or self._association.get("DefaultQOS"):
            return named.lower()
        allowed = self._association.get("QOS", "").split(",")
        return allowed[0] if len(allowed) == 1 else "normal"

    def _qos(self, name: str) -> Record:
        return (self.site.qos or {}).get(name.lower(), {})

    def _access(self) -> Iterator[Objection]:
        site, account, qos = self.site, self._account, self._qos_name
        if site.enforces("associations") and site.associations and account and not self._association:
            known = ", ".join(sorted({item["Account"] for item in site.associations}))
            what = Message("limits.no_association", account=account, partition=self._name, known=known)
            yield Objection(subject="account", what=what)
        if "," in qos:  # a list, of which one is enough
            return
        allowed = self._association.get("QOS", "")
        if site.enforces("qos") and self.demand.option("qos") and allowed and qos not in allowed.split(","):
            # Operators may use any QOS.
            what = Message("limits.qos_not_yours", qos=qos, known=allowed)
            yield Objection(subject="qos", what=what, certain=False)
        for subject, name, key in (("account", account, "Accounts"), ("qos", qos, "Qos")):
            allow, deny = (self.partition.get(f"{kind}{key}", "").lower() for kind in ("Allow", "Deny"))
            listed = allow not in {"", "all"}
            if name and (name not in allow.split(",") if listed else name in deny.split(",")):
                rule = f"Allow{key}={allow}" if listed else f"Deny{key}={deny}"
                what = Message("limits.not_allowed", partition=self._name, name=name, rule=rule)
                # Newer releases let the accounts below a listed one in.
                certain = site.enforces("associations") and not (subject == "account" and listed)
                yield Objection(subject=subject, what=what, certain=certain)

    def _of_partition(self, nodes: int) -> Iterator[Limit]:
        demand, qos = self.demand, self._qos(self._qos_name)
        flags = f"{qos.get('Flags', '')},{self._qos(self.partition.get('QoS', '')).get('Flags', '')}"
        known = bool(qos) or not self.site.has_accounting
        for subject, key, requested, flag in (
            ("time", "MaxTime", demand.minutes, "PartitionTimeLimit"),
            ("nodes", "MaxNodes", nodes, "PartitionMaxNodes"),
            ("nodes", "TotalNodes", nodes, ""),
            ("cpus", "MaxCPUsPerNode", demand.cpus, ""),
            ("memory", "MaxMemPerNode", demand.memory, ""),
        ):
            value = self.partition.get(key, "")
            if not flag or flag not in flags.split(","):
                yield Limit(
                    subject=subject,
                    requested=requested,
                    allowed=minutes_of(value) if subject == "time" else amount_of(value),
                    source=Message("limits.of_partition", name=self._name, limit=f"{key}={value}"),
                    certain=known or not flag,
                )

    def _of_hardware(self) -> Iterator[Limit]:
        types = [item for item in self.site.node_types if item.partition == self._name]
        if not types:
            return
        source = Message("limits.largest_node", name=self._name)
        for subject, requested, allowed in (
            ("cpus", self.demand.cpus, max(item.cpus for item in types)),
            ("memory", self.demand.memory, max(item.memory for item in types)),
            ("gpus", self.demand.gpus, max(item.gpus for item in types)),
        ):  # sbatch has the last word on these, and refuses at once
            yield Limit(subject=subject, requested=requested, allowed=allowed, source=source, certain=False)

    def _of_accounting(self, nodes: int) -> Iterator[Limit]:
        if not self.site.enforces("limits") or not self._qos(self._qos_name):
            return
        seen: set[tuple[str, str]] = set()
        for record in self._holders():
            for key, resource, requested, value in _settings(record, self.demand, nodes):
                if (key, resource) not in seen:
                    seen.add((key, resource))
                    shown = f"{key}={resource}={value}" if resource else f"{key}={value}"
                    code = "limits.of_qos" if "Name" in record else "limits.of_account"
                    yield Limit(
                        subject=_SUBJECTS.get(resource, "time"),
                        requested=requested,
                        allowed=amount_of(value) if resource else minutes_of(value),
                        source=Message(code, name=record.get("Name", self._account), limit=shown),
                    )

    def _holders(self) -> list[Record]:
        """In the order of their precedence."""
        own, shared = self._qos(self._qos_name), self._qos(self.partition.get("QoS", ""))
        ordered = (own, shared) if "OverPartQOS" in own.get("Flags", "") else (shared, own)
        if any("Relative" in record.get("Flags", "") for record in ordered):  # its limits are percentages
            return []
        return [*ordered, self._association]


def _settings(record: Record, demand: Demand, nodes: int) -> Iterator[tuple[str, str, int, str]]:
    """Field, resource, requested amount and limit for everything that a QOS or an association sets."""
    if wall := record.get("MaxWall"):
        yield "MaxWall", "", demand.minutes, wall
    for key in ("MaxTRES", "MaxTRESPerNode", "MaxTRESPU", "MaxTRESPA", "GrpTRES"):
        requested = demand.per_node() if key == "MaxTRESPerNode" else demand.in_all(nodes)
        for resource, _, value in (item.partition("=") for item in record.get(key, "").split(",")):
            if resource in requested and value[:1].isdecimal():
                yield key, resource, requested[resource], value
