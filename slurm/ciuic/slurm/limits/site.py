"""Reads a cluster's limits as they apply to this user. What Slurm does not tell stays unknown."""

import os
import pwd
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ciuic.slurm.scheduler.squeue import Ask

Record = Mapping[str, str]
SLURM_S = 5.0  # for all questions together
PARTITIONS = ("scontrol", "--all", "--oneliner", "show", "partition")
_LIMITS = ("MaxWall", "MaxTRES", "MaxTRESPerNode", "GrpTRES")
_QOS = ("Name", "Flags", *_LIMITS, "MaxTRESPU", "MaxTRESPA")
_ASSOCIATION = ("Cluster", "DefaultAccount", "Account", "Partition", "DefaultQOS", "QOS", *_LIMITS)


@dataclass(frozen=True, kw_only=True)
class NodeType:
    """The nodes of a partition that are alike. `memory` in MiB."""

    partition: str
    cpus: int
    memory: int
    gpus: int


@dataclass(frozen=True, kw_only=True)
class Site:
    """Records under Slurm's own field names. None: Slurm did not answer that question."""

    config: Record = field(default_factory=dict)
    partitions: Sequence[Record] = ()
    node_types: Sequence[NodeType] = ()
    qos: Mapping[str, Record] | None = None
    associations: Sequence[Record] | None = None
    reservations: Sequence[str] | None = None

    def enforces(self, what: str) -> bool:
        """`what`: associations, limits or qos."""
        return what in self.config.get("AccountingStorageEnforce", "").split(",")

    @property
    def has_accounting(self) -> bool:
        return "slurmdbd" in self.config.get("AccountingStorageType", "")

    @property
    def rewrites_requests(self) -> bool:
        """Whether a plugin of the site may change a request before Slurm checks it."""
        plugins = (self.config.get(name, "") for name in ("JobSubmitPlugins", "CliFilterPlugins"))
        return any(value not in {"", "(null)"} for value in plugins)

    def partitions_named(self, names: str) -> list[Record]:
        """Those of a comma-separated list; without a list, the default one."""
        if names:
            return [item for item in self.partitions if item["PartitionName"] in names.split(",")]
        return [item for item in self.partitions if item.get("Default") == "YES"]


def read_site(ask: Ask) -> Site:
    """Empty if the controller does not answer."""
    partitions = parse_partitions(_output(ask, *PARTITIONS) or "")
    if not partitions:
        return Site()
    config = parse_config(_output(ask, "scontrol", "show", "config") or "")
    types = _output(ask, "sinfo", "--all", "--noheader", "--exact", "--format=%R|%c|%m|%G")
    listed = _output(ask, "scontrol", "--oneliner", "show", "reservation")
    qos = associations = None
    if Site(config=config).has_accounting:  # asked last, since slurmdbd may be down or out of reach
        qos = _table(ask, _QOS, "qos")
        associations = _table(ask, _ASSOCIATION, "user", f"name={_user()}", "withassoc")
    cluster = config.get("ClusterName", "").lower()
    return Site(
        config=config,
        partitions=partitions,
        node_types=[
            NodeType(partition=name, cpus=int(cpus), memory=int(memory), gpus=installed_gpus(gres))
            for name, cpus, memory, gres in re.findall(r"(?m)^([^|\n]+)\|(\d+)\|(\d+)\|(.*)$", types or "")
        ],
        qos={item["Name"]: item for item in qos} if qos else None,
        associations=[item for item in associations or () if item["Cluster"].lower() == cluster] or None,
        reservations=None if listed is None else re.findall(r"(?m)^ReservationName=(\S+)", listed),
    )


def local_cluster(ask: Ask) -> str:
    """The name of the cluster whose queue the supervisor watches; "" if Slurm does not answer."""
    return parse_config(_output(ask, "scontrol", "show", "config") or "").get("ClusterName", "")


def max_script_size(ask: Ask) -> int:
    """In bytes; Slurm's default if the site names none or does not answer."""
    found = re.search(r"(?i)\bmax_script_size=(\d{1,9})", _output(ask, "scontrol", "show", "config") or "")
    return int(found[1]) if found else 4 << 20


def parse_config(text: str) -> dict[str, str]:
    """`Name = value` lines; names of plugins' sections are read like the others."""
    pairs = (line.partition("=") for line in text.splitlines() if "=" in line)
    return {name.strip(): value.strip() for name, _, value in pairs}


def parse_partitions(text: str) -> list[Record]:
    """Of `scontrol --oneliner show partition`."""
    records = (dict(word.split("=", 1) for word in line.split() if "=" in word) for line in text.splitlines())
    return [record for record in records if "PartitionName" in record]


def installed_gpus(gres: str) -> int:
    """Of a node's GRES as sinfo prints them."""
    counts = re.findall(r"(?:^|,)gpu:(?:[^:,(]+:)?(?:no_consume:)?(\d{1,6})(?=[,(]|$)", gres)
    return sum(map(int, counts))


def _output(ask: Ask, *command: str) -> str | None:
    answer = ask(command)
    return answer.out if answer and answer.code == 0 else None


def _table(ask: Ask, fields: Sequence[str], *entity: str) -> list[Record]:
    text = _output(
        ask, "sacctmgr", "--noheader", "--parsable2", "show", *entity, f"format={','.join(fields)}"
    )
    rows = (line.split("|") for line in (text or "").splitlines())
    return [dict(zip(fields, row, strict=True)) for row in rows if len(row) == len(fields)]


def _user() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())
