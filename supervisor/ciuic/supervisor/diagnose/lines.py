"""Decode a log's lines, and parse their timestamp, rank, node and level. Pure.

Launchers put their own prefix before every line; signatures are anchored on messages, so prefixes come off here.
"""

import re
from dataclasses import dataclass, replace

from ciuic.supervisor.diagnose.timestamps import Stamp, find_stamp

LONGEST = 6000
_LONGEST_PREFIX = 200
_ANSI = re.compile(r"\x1b(?:\[[0-9;:?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])")
_LONG_NUMBER = re.compile(r"(?<!\d)(\d{64})\d+")  # int() refuses thousands of digits
_OWN = re.compile(
    r"(?:(?P<node>[\w.-]+): )?(?P<time>\d{4}-\d\d-\d\dT[\d:.]+Z) g(?P<gen>\d{4}) r(?P<rank>\d+|-) \| ?"
)
_NCCL = re.compile(r"(?:\[[^\]]{8,32}\] )?(?P<node>[\w.-]+):\d+:\d+ \[(?P<dev>-?\d+)\] ")
_CLOCK = r"\[?\d{4}[-/]\d\d[-/]\d\d[T _]\d\d:\d\d:\d\d(?:[.,]\d+)?(?:Z|[+-]\d\d:?\d\d)?\]?:? +"
_STAMPED = re.compile(_CLOCK + r"(?=\S)")
# kubectl, docker compose, Ray, Determined, CRI.
_COLLECTED = re.compile(
    r"(?:\[pod/\S+\] |[a-z][\w.-]*[-_]\d+ +\| |\([^()]*\bpid=\d+[^()]*\) |\(raylet[^()]*\) "
    r"|[0-9a-f]{8} (?:\[rank=\d+\] )?\|\| |" + _CLOCK + r"(?:std(?:out|err) [FP] )?)+"
)
_RAY = re.compile(r"\([^()]*\bpid=\d+, ip=(?P<node>[\d.]+)\)")
_SYSLOG = re.compile(
    r"(?:[A-Z][a-z]{2} +\d+ [\d:]{8}|\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:?\d\d)?) (?P<node>[\w.-]+) "
    r"(?P<who>kernel|nvidia-\w+|systemd|slurm\w*|dcgm|nvsm)(?:\[\d+\])?: "
)
# One after another, as often as they come: srun -l, torchrun, mpirun, pdsh, plain rank words.
_TAGS = (
    re.compile(r"slurmstepd-(?P<node>[\w.-]+): "),
    re.compile(r" {0,5}(?P<rank>\d{1,5}): (?=\S| )"),
    re.compile(r"\[rank ?:? ?(?P<rank>\d+)\]:? ?", re.IGNORECASE),
    re.compile(r"\[(?:default|trainer|worker|proc|local_rank ?)(?P<local>\d+)\]:? ?"),
    re.compile(r"(?:\w{3} \w{3} [ \d]\d [\d:]{8} \d{4})?\[\d+,(?P<rank>\d+)\](?:<\w+>)?: ?"),
    re.compile(r"\(?rank[ =:_-]{1,2}(?P<rank>\d+)\)?(?: ?[|:>\]-]) ", re.IGNORECASE),
    re.compile(r"\[(?P<rank>\d{1,5})\](?:<std(?:out|err)>)?: ?"),
    re.compile(r"(?P<node>\d{1,3}(?:\.\d{1,3}){3}): (?=\S| )"),  # pdsh by address
    re.compile(r"\[\d{1,9}\] (?=\[|\w)"),  # a pager's or collector's line number
    re.compile(r"\[[a-z]\w*\] (?P<node>[a-z][a-z-]*\d[a-z0-9-]*): (?=\S)"),
    re.compile(r"\((?P<node>[\w.-]*\d[\w.-]*)\) (?=\[|\w)"),
    re.compile(
        r"(?P<node>(?!step|epoch|iter|rank|loss|srun|file|[\w.]+\.[A-Z]\w*: )[a-z][a-z0-9-]*\d[\w.-]*): (?=\S| )"
    ),
)
_RANK = re.compile(
    r"\[rank ?:? ?(\d+)\]|\brank[\"']?[ =:]{1,2}(\d+)(?:\]|\b(?! (?:of|nranks)))|\bglobal_rank[=: ]{1,2}(\d+)",
    re.IGNORECASE,
)
# What programs that log fields (JSON, key=value) say of themselves.
_FIELD = re.compile(r"\b(?:node|hostname)(?:=|[\"']: ?)[\"']?(?P<node>[a-z][\w-]*\d[\w-]*)")
_DEVICE = re.compile(r"\bGPU (\d{1,2})(?: has a total capac|; [\d.]+ [GM]iB total capac)", re.IGNORECASE)
_LEVEL = re.compile(
    r"(?:^|[\s\[\]|:\-(*])(?P<word>DEBUG|INFO|WARNING|WARN|ERROR|CRITICAL|FATAL)(?=[\s\]|:\-)*]|$)"
    r"|(?:^|[\[ ])(?P<letter>[IWEF])\d{3,4} \d\d:\d\d:\d\d"
    r"|\[(?P<old>[IWE]) [\w/.]+\.(?:cpp|h|cc):\d+\]"
    r"|\d: (?P<old_tf>[IWE]) [\w/.-]+\.cc:\d+\]"
    r"|\b(?P<kind>\w*Warning): "
)
_LETTERS = {"I": "INFO", "W": "WARNING", "E": "ERROR", "F": "ERROR"}
_SPLIT = re.compile(r"(?=\[rank\d+\]:)")
# How records of C++ libraries and of the C++ runtime begin.
_RECORD = re.compile(r"\[[IWEF](?: \w+\.cpp:\d+\]|\d{3,4} \d\d:\d\d:)|terminate called |what\(\): ")
_BETWEEN_RECORDS = re.compile(rf"(?<=[.']) {{0,3}}(?={_RECORD.pattern})")


@dataclass(frozen=True, kw_only=True, slots=True)
class Line:
    """One piece of output. `local` is a rank within a node; `level` is "" where nothing says it.

    `head` is what a collector of logs wrote before it, where a traceback has shown that. `writer` is the rank,
    local rank and node by the prefixes alone: a message may mention others.
    """

    text: str
    message: str
    rank: int | None = None
    local: int | None = None
    node: str = ""
    generation: int = 0
    stamp: Stamp | None = None
    level: str = ""
    own: bool = False
    head: str = ""
    writer: tuple[int | None, int | None, str] | None = None

    @property
    def group(self) -> tuple[int | None, int | None, str, str]:
        """Lines of one process: what a traceback's lines have in common."""
        return (*(self.writer or (self.rank, self.local, self.node)), self.head)

    @property
    def quiet(self) -> bool:
        """A remark, by its own level: worth something only in a job that failed."""
        return self.level in {"DEBUG", "INFO", "WARNING"}


def clean(raw: bytes) -> str:
    """Text without colours, holes and control characters."""
    text = raw.replace(b"\0", b"").decode("utf-8", errors="replace")
    if "\x1b" in text:
        text = _ANSI.sub("", text)
    return _LONG_NUMBER.sub(r"\1", text).rstrip()


def pieces(text: str) -> list[str]:
    """A line that holds the output of several ranks, or several records of one, taken apart."""
    parts = [piece for piece in _SPLIT.split(text) if piece.strip()] if text.count("[rank") > 1 else [text]
    return [record for part in parts for record in _records(part)]


def _records(text: str) -> list[str]:
    """C++ log records that have lost their line breaks, each with the prefix of the line."""
    first, *others = _BETWEEN_RECORDS.split(text)
    if not others or not _RECORD.match(message := parse(first).message):
        return [text]
    prefix = first.removesuffix(message)
    return [first, *(prefix + other for other in others)] if len(prefix) <= _LONGEST_PREFIX else [text]


def parse(text: str) -> Line:
    """Take the prefixes off."""
    if own := _OWN.match(text):
        rank = None if own["rank"] == "-" else int(own["rank"])
        message = text[own.end() :]
        # A program under our agent writes its own prefix after ours; rank and clock are ours.
        inner = parse(message) if message[:1] not in {"", " "} else Line(text=message, message=message)
        return replace(
            inner,
            text=text,
            rank=rank,  # what the agent says about a rank is no line of that rank
            local=None,
            node=own["node"] or inner.node,
            generation=int(own["gen"]),
            stamp=find_stamp(own["time"]),
            own=True,
            writer=None,
        )
    return _parse_foreign(text)


def _parse_foreign(text: str) -> Line:
    rest, rank, local, node = text, None, None, ""
    for _ in range(5):
        found = next((match for tag in _TAGS if (match := tag.match(rest))), None)
        if found is None:
            break
        groups = found.groupdict()
        rank = int(groups["rank"]) if groups.get("rank") else rank
        local = int(groups["local"]) if groups.get("local") else local
        node = groups.get("node") or node
        rest = rest[found.end() :]
    writer = (rank, local, node)
    if known := _SYSLOG.match(rest) or _NCCL.match(rest) or _RAY.match(rest):
        node = known["node"]
        writer = (rank, local, node)
        local = (int(known.groupdict().get("dev") or 0) or None) if local is None else local
    elif stamped := _STAMPED.match(rest):  # a collector's clock before what the launcher wrote
        behind = _parse_foreign(rest[stamped.end() :])
        rank, local = rank if rank is not None else behind.rank, local if local is not None else behind.local
        node = node or behind.node
    if not node and (field := _FIELD.search(rest[:400])):
        node = field["node"]
    head = rest[:160]
    if rank is None and (said := _RANK.search(rest[:400])):
        rank = int(next(number for number in said.groups() if number))
    if local is None and (device := _DEVICE.search(rest[:600])):
        local = int(device[1]) or None  # every process that sees only its own GPU calls it 0
    return Line(
        text=text,
        message=rest,
        rank=rank,
        local=local,
        node=node,
        stamp=find_stamp(head),
        level=level_of(head),
        writer=writer,
    )


def said(message: str) -> str:
    """A message without what a logger or a collector of logs wrote before it: a clock, a pod, a container, an actor."""
    collected = _COLLECTED.match(message)
    return message[collected.end() :] if collected else message


def level_of(head: str) -> str:
    """How serious a line is by its own words, "" where they do not say."""
    found = _LEVEL.search(head)
    if found is None or "NCCL WARN" in head:
        return ""
    if found["kind"]:
        return "WARNING"
    word = found["word"] or _LETTERS[found["letter"] or found["old"] or found["old_tf"]]
    return {"WARN": "WARNING", "CRITICAL": "ERROR", "FATAL": "ERROR"}.get(word, word)
