"""What a log's file name says: the rank or the node that wrote it. Pure."""

import re
from dataclasses import dataclass

_RANK = re.compile(
    r"(?:^|[/:._-])(?:global[_-]?)?(?:rank|proc|task)[_.-]?(\d+)(?=[/._-]|$)|_(\d+)_log\.(?:out|err)(?:\.gz)?$",
    re.IGNORECASE,
)
_LOCAL = re.compile(r"attempt_\d+/(\d+)/(?:std(?:out|err)\.log|error\.json)", re.IGNORECASE)
_NODE = re.compile(
    r"(?:^|[/:])attempts/\d{4}/logs/([\w.-]+)\.log(?:\.gz)?$|(?:^|[/:])([\w-]+)\.log(?:\.gz)?$"
)

_END = r"(?:\.(?:log|txt|out|err|gz|console))*$"
_KERNEL = re.compile(
    r"(?:^|[/:])(?:(?P<node>[\w-]*\d)[._-])?(?:dmesg|kern|kernel|messages|syslog|journal|console)(?:[._-](?P<behind>[\w-]*\d))?"
    + _END,
    re.IGNORECASE,
)
_HOST = re.compile(
    r"(?:^|[/:])((?:[a-z\d]+-)*(?:node|host|gpu|dgx|hgx|compute|nid|cn|gn|worker)-?[a-z]?\d[a-z\d-]*)" + _END,
    re.IGNORECASE,
)
# A run of ours, torchrun's --log-dir, and the default output files of jobs that were submitted one after another.
_ATTEMPTS = (
    re.compile(r"^(.*?)(?:^|/)attempts/(\d{4})/"),
    re.compile(r"^(.*[/:]|)attempt_(\d{1,9})/"),
    re.compile(r"^(.*[/:]|)slurm-(\d{1,12})\.(?:out|err)(?:\.gz)?$"),
)


@dataclass(frozen=True, kw_only=True)
class Place:
    """Where a file's lines come from. `node` holds only for the logs that a node agent of ours wrote.

    `kernel_of`: the machine whose kernel log this is.
    """

    rank: int | None = None
    local: int | None = None
    node: str = ""
    kernel_of: str = ""


def place_of(name: str) -> Place:
    """Read a file name."""
    rank, local, node = _RANK.search(name), _LOCAL.search(name), _NODE.search(name)
    kernel = _KERNEL.search(name)
    return Place(
        rank=int(rank[1] or rank[2]) if rank else None,
        local=int(local[1]) if local else None,
        node=(node[1] or node[2]) if node else "",
        kernel_of=(kernel["node"] or kernel["behind"] or "") if kernel else "",
    )


def attempt_in_name(name: str) -> tuple[str, int] | None:
    """The job and the number of the attempt that this log belongs to, where its path tells."""
    found = next((match for form in _ATTEMPTS if (match := form.search(name))), None)
    return None if found is None else (found[1], int(found[2]))


def host_of(name: str) -> str:
    """The machine that a log is named after, where its name can only be a machine's."""
    host = _HOST.search(name)
    return host[1] if host else ""
