"""Benchmarks the nodes against each other before generation 1; one agent coordinates and judges.

The call and its outcome are files that are created exclusively: whoever calls second joins the first call. What cannot
be found out holds nothing up: it is told, and the training starts.
"""

import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from ciuic.agent.child import Child
from ciuic.agent.identity import Identity
from ciuic.agent.network import Link
from ciuic.agent.startup.common_network import towards
from ciuic.agent.workers.environment import network_variables
from ciuic.agent.workers.fork_server import MASTER_FD
from ciuic.config import RunConfig
from ciuic.formats.decoding import read_record
from ciuic.formats.layout import AttemptDir
from ciuic.messages import Message, join, restore_codes, with_codes
from ciuic.node.pairing import Findings, judge_missing, judge_report
from ciuic.system import files
from ciuic.system.installation import module_command

LEAST = 3  # of two nodes nobody can say which one it is
_MARGIN_S = 15.0  # those who do not call wait so much longer
_POLL_S = 0.5
_TOLD = 8  # sentences in one line of the log; the file has all
_MODULE = "ciuic.trainer.measure.pairs"


@dataclass(frozen=True, kw_only=True)
class Call:
    """Who takes part, the caller first, and where they meet."""

    nodes: tuple[str, ...]
    master: str
    port: int


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """`bad`: node → why it must not train. `said`: what is only told."""

    bad: Mapping[str, str] = field(default_factory=dict)
    said: tuple[str, ...] = ()


class Comparison:
    """This node's part in the comparison, final once `over`. `bad`: nodes that must not train; `unfit`: why ours."""

    def __init__(
        self,
        place: AttemptDir,
        config: RunConfig,
        me: Identity,
        environment: Mapping[str, str],
        tell: Callable[[str], None],
    ) -> None:
        self._limit_s = config.node.compare_s
        self.over = not self._limit_s or me.local or config.job.nodes + config.job.spare_nodes < LEAST
        self.bad: Mapping[str, str] = {}
        self._place, self._me, self._tell = place, me, tell
        self._environment = environment
        self._backend = "nccl" if config.job.gpus_per_node else "gloo"
        self._call: Call | None = None
        self._began_at = self._looked_at = float("-inf")
        self._socket: socket.socket | None = None
        self._child: Child | None = None
        self._said: Any = None  # what our part has printed

    @property
    def unfit(self) -> str:
        return self.bad.get(self._me.node, "")

    @property
    def began(self) -> bool:
        """Whether our part runs, or has run: for the heartbeat, so that the caller knows who heard the call."""
        return self._child is not None or self._said is not None

    def call(self, nodes: Sequence[str], held: socket.socket, link: Link) -> None:
        """Call these nodes together, here, once. `held`: a bound port, which is ours from now on."""
        if self.called or self.over or len(nodes) < LEAST:
            held.close()
            if not self.over and len(nodes) < LEAST:
                self._end(Message("agent.comparison_too_few", count=len(nodes)))
            return
        self._socket = held
        mine = Call(nodes=tuple(nodes), master=link.address, port=held.getsockname()[1])
        self._looked_at = float("-inf")  # there is something to read
        self._write(self._place.comparison, asdict(mine))

    def poll(self, now: float, link: Link, heard: Collection[str]) -> None:
        """Take part in what was called, and take in what came of it. `heard`: nodes whose part runs or has run."""
        if self.over:
            return
        if now - self._looked_at >= _POLL_S:
            self._looked_at = now
            self._read(now, link)
        if self._call is None or self.over:
            return
        self._hear()
        late = now - self._began_at > self._limit_s
        if self.called_here and self._child is not None and (self._child.ended or late):
            outcome = _outcome(self._call.nodes, self._said, heard)
            why = (
                Message("agent.comparison_timeout", seconds=self._limit_s) if late else self._child.last_words
            )
            self._publish(outcome or Outcome(said=(Message("agent.no_result", reason=why),)))
        elif now - self._began_at > self._limit_s + _MARGIN_S:
            self._end(Message("agent.coordinator_timeout"))

    def end(self) -> None:
        """Nothing more is found out."""
        self.over = True
        if self._child is not None:
            self._child.end()
            self._child = None
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    @property
    def called(self) -> bool:
        """Whether we know of a call, or have made one and not read it back yet."""
        return self._call is not None or self._socket is not None

    @property
    def called_here(self) -> bool:
        """Whether it is ours."""
        return self._call is not None and self._call.nodes[0] == self._me.node

    def _read(self, now: float, link: Link) -> None:
        try:
            if self._call is None and (call := read_record(Call, self._place.comparison)) is not None:
                self._call, self._began_at = call, now
                self._begin(call, link)
            if self._call is not None and (told := files.read_json(self._place.compared)) is not None:
                self._obey(Outcome(bad=restore_codes(told["bad"]), said=tuple(restore_codes(told)["said"])))
        except (OSError, ValueError, KeyError, TypeError) as error:  # also a program that cannot be started
            self._end(Message("agent.comparison_failed", source=type(error).__name__, error=error))

    def _begin(self, call: Call, link: Link) -> None:
        if self._me.node not in call.nodes:
            return
        rank = call.nodes.index(self._me.node)
        environment = {
            **self._environment,
            **network_variables(self._environment, towards(link, call.master)[0]),
            "RANK": str(rank),
            "WORLD_SIZE": str(len(call.nodes)),
            "LOCAL_RANK": "0",
            "MASTER_ADDR": call.master,
            "MASTER_PORT": str(call.port),
            "CIUIC_NODE": self._me.node,
            "PYTHONWARNINGS": "ignore",  # the last line of its errors is to say what ended it
        }
        keep: tuple[int, ...] = ()
        if rank == 0 and self._socket is not None:
            self._socket.listen(len(call.nodes))
            keep = (self._socket.fileno(),)
            environment[MASTER_FD] = str(keep[0])
        facts = (self._backend, self._me.node, str(self._limit_s))
        command = module_command(_MODULE, *facts)
        self._child = Child(command, environment, keep=keep, errors=True)
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _hear(self) -> None:
        for said in self._child.reports() if self._child else ():
            self._said = said
            if not self.called_here and "said" in said:
                self._tell(Message("agent.comparison_output", output=said["said"]))

    def _publish(self, outcome: Outcome) -> None:
        self._write(self._place.compared, with_codes({"bad": with_codes(outcome.bad), "said": outcome.said}))
        self._obey(outcome)

    def _write(self, path: Path, value: dict[str, Any]) -> None:
        try:
            files.create_json(path, value)
        except OSError as error:
            self._end(Message("agent.comparison_failed", source=path, error=error.strerror or error))

    def _obey(self, outcome: Outcome) -> None:
        self.bad = {node: Message("agent.outlier", reason=why) for node, why in outcome.bad.items()}
        words = [*(join([node, why], "space") for node, why in outcome.bad.items()), *outcome.said]
        if len(words) > _TOLD:
            words = [*words[:_TOLD], Message("phrase.more", count=len(words) - _TOLD)]
        self._end(Message("agent.compared", findings=join(words) or Message("agent.no_outlier")))

    def _end(self, text: str) -> None:
        self._tell(text)
        self.end()


def _outcome(nodes: Sequence[str], found: Any, heard: Collection[str]) -> Outcome | None:
    """What the caller's part printed, judged; None when it says nothing."""
    if found is None:
        return None
    if isinstance(found, list):
        findings = judge_report(found)
    elif found["missing"]:
        findings = judge_missing(nodes, found["missing"], heard)
    else:
        return Outcome(said=(Message("agent.no_result", reason=found["said"]),))
    return Outcome(bad=dict(findings.bad), said=_doubts(findings))


def _doubts(findings: Findings) -> tuple[str, ...]:
    return tuple(
        Message("pairing.suspect_pair", one=one, other=other, why=why)
        for (one, other), why in findings.doubtful.items()
    ) + tuple(findings.absent)
