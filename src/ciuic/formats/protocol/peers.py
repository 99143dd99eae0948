"""What the agents of a job need to know of each other, as one summary, so that none reads every heartbeat.

A summary is a numbered file that never changes. No node is in charge of it: an agent whose entry is out of date claims
the next number, and adds its own entry and those of a limited number of agents that have left a marker. If it dies
meanwhile, another one claims that number again. While nothing changes, nothing is written.
"""

import contextlib
import itertools
import json
import os
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ciuic.formats.layout import AttemptDir
from ciuic.formats.protocol.gpu_health import FaultKind, GpuFault, uncontained
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat, read_beat
from ciuic.formats.protocol.non_finite import LOSS, NonFinite
from ciuic.formats.snapshots.report import SNAPSHOTS
from ciuic.states import AgentPhase
from ciuic.system import files, nfs

SAVE_DUE = "save_due"
"""In a heartbeat's health: this agent has got the signal before the time limit, which all must obey."""
SERVER = "server"
"""In a snapshot report: where the node's snapshot server listens."""
BATCH = 64  # heartbeats that an agent reads at once
_FIELDS = ("generation", "ready_for", "address", "port", "done_code", "signal")
_HEALTH = ("network", "comparison", SAVE_DUE)
_CLAIM = "-claim-"
_KEPT = 3  # summaries, for readers that have just listed the directory

Facts = dict[str, Any]


def facts_of(beat: Heartbeat) -> Facts:
    """The part of a heartbeat that other agents act on. It does not change during training."""
    health = {name: beat.health[name] for name in _HEALTH if beat.health.get(name)}
    if SNAPSHOTS in beat.health:
        health[SNAPSHOTS] = {SERVER: beat.health[SNAPSHOTS].get(SERVER)}
    return {
        **{name: getattr(beat, name) for name in _FIELDS},
        "health": health,
        "workers": [[item.pid, item.exit_code, item.stand_in] for item in beat.workers],
        "stepped": any(item.step for item in beat.workers),
        "doubtful": beat.non_finite is not None and beat.non_finite.doubtful,
        "uncontained": uncontained(beat.gpu_faults),
    }


def beat_of(node: str, attempt: int, sequence: int, facts: Facts) -> Heartbeat:
    """A heartbeat with only these facts. Its workers have no ranks, and their step is 1 once one has a step."""
    workers = tuple(
        WorkerHeartbeat(
            rank=0, local_rank=0, pid=pid, exit_code=code, stand_in=stand_in, step=int(facts["stepped"])
        )
        for pid, code, stand_in in facts["workers"]
    )
    return Heartbeat(
        node=node,
        attempt=attempt,
        sequence=sequence,
        phase=AgentPhase.UNKNOWN,
        workers=workers,
        health=facts["health"],
        non_finite=NonFinite(what=LOSS, doubtful=True) if facts["doubtful"] else None,
        gpu_faults=(GpuFault(gpu=0, kind=FaultKind.XID, detail="95"),) if facts.get("uncontained") else (),
        **{name: facts[name] for name in _FIELDS},
    )


@dataclass(frozen=True, kw_only=True)
class Summary:
    """`nodes`: the sequence number and the facts of each node's heartbeat. `claims`: on the next number."""

    number: int = 0
    nodes: Mapping[str, tuple[int, Facts]] = field(default_factory=dict)
    claims: int = 0


class SummaryFiles:
    """One attempt's numbered summaries. None is ever overwritten. All methods may raise OSError."""

    def __init__(self, place: AttemptDir) -> None:
        self._place = place
        self._directory, self._markers = place.path / "peers", place.path / "peers-changed"
        self.newest = Summary()

    def read(self) -> Summary:
        """The newest summary, for one listing while there is no new one."""
        names, known = nfs.names(self._directory), self.newest
        number, nodes = max((int(name) for name in names if name.isdecimal()), default=0), known.nodes
        if number > known.number and (data := files.read_bytes(self._directory / str(number))) is not None:
            with contextlib.suppress(
                ValueError, zlib.error
            ):  # its writers see that their entries are missing
                nodes = {node: tuple(entry) for node, entry in json.loads(zlib.decompress(data)).items()}
        else:
            number = known.number
        claims = sum(name.startswith(f"{number + 1}{_CLAIM}") for name in names)
        self.newest = Summary(number=number, nodes=nodes, claims=claims)
        return self.newest

    def claim(self) -> bool:
        """Whether this agent is the one to write the next summary. Claims only save work: two writers do no harm."""
        try:
            (self._directory / f"{self.newest.number + 1}{_CLAIM}{self.newest.claims}").mkdir(parents=True)
        except FileExistsError:
            return False
        return True

    def mark(self, beat: Heartbeat) -> None:
        """Ask the next writer to read this heartbeat."""
        nfs.make_directory(self._markers / f"{beat.node}@{beat.sequence}", parents=True)

    def marked(self) -> list[str]:
        """Some of the markers."""
        if not nfs.exists(self._markers):
            return []
        nfs.revalidate(self._markers)
        with os.scandir(self._markers) as entries:
            return [entry.name for entry in itertools.islice(entries, BATCH)]

    def write(self, own: Heartbeat) -> None:
        """The next summary, unless another agent has written it."""
        nodes = {**self.newest.nodes, own.node: (own.sequence, facts_of(own))}
        done = []
        for marker in self.marked():
            node, _, sequence = marker.rpartition("@")
            if sequence.isdecimal() and int(sequence) > nodes.get(node, (-1,))[0]:
                if (beat := read_beat(self._place.beat(node))) is None or beat.sequence < int(sequence):
                    continue
                nodes[node] = (beat.sequence, facts_of(beat))
            done.append(marker)
        number = self.newest.number + 1
        if not files.create_file(self._directory / str(number), zlib.compress(json.dumps(nodes).encode(), 1)):
            return
        old = [name for name in nfs.names(self._directory) if _number(name) <= number - _KEPT]
        for path in [*(self._markers / name for name in done), *(self._directory / name for name in old)]:
            with contextlib.suppress(OSError):
                path.unlink() if path.parent == self._directory and path.name.isdecimal() else path.rmdir()


def _number(name: str) -> float:
    digits = name.partition(_CLAIM)[0]
    return int(digits) if digits.isdecimal() else float("inf")
