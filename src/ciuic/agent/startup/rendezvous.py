"""What the nodes settle before their workers start: a common network, rank 0's port, and which nodes are fit."""

import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from ciuic.agent.identity import Identity
from ciuic.agent.network import Link, hold_port
from ciuic.agent.startup.common_network import (
    addresses,
    agreement,
    facts,
    gone,
    idle_hcas,
    network_of,
    over,
    rivals,
    towards,
)
from ciuic.agent.startup.network_probe import probe
from ciuic.agent.startup.node_comparison import Comparison
from ciuic.config import RunConfig
from ciuic.formats.layout import AttemptDir
from ciuic.formats.protocol.heartbeat import Heartbeat
from ciuic.messages import Message
from ciuic.node.machine import Network
from ciuic.node.network.agree import Agreement
from ciuic.node.network.probe import Measured, Sink, fastest
from ciuic_hook.shared.background import Background


class Rendezvous:
    """Agrees with the other nodes on a network, and holds at most one port on it. `link` is the choice so far."""

    def __init__(
        self,
        place: AttemptDir,
        config: RunConfig,
        me: Identity,
        environment: Mapping[str, str],
        link: Link,
        *,
        tell: Callable[[str], None],
        note: Callable[[str], None],
    ) -> None:
        """`tell` writes to the log and the heartbeat, `note` to the log only."""
        self.link = link
        self.comparison = Comparison(place, config, me, environment, tell)
        self._me, self._notify, self._log = me, tell, note
        self._listener: socket.socket | None = None
        self._sink: Sink | None = None
        self._probes: dict[tuple[Network, ...], Background[dict[Network, Measured]]] = {}
        self._last_message = ""
        if where := addresses(link):
            self._sink = Sink(where)

    @property
    def port(self) -> int:
        """The reserved port, or 0."""
        return 0 if self._listener is None else int(self._listener.getsockname()[1])

    def reserve_port(self) -> None:
        """Reserve a new port on the chosen link."""
        self.release_port()
        self._listener = hold_port(self.link)

    def release_port(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def take_listener(self) -> socket.socket | None:
        """The socket that reserves the port. The caller must close it."""
        found, self._listener = self._listener, None
        return found

    def facts(self) -> dict[str, Any]:
        """This node's networks, for the heartbeat."""
        return facts(self.link, {} if self._sink is None else self._sink.ports)

    def poll(self, now: float, peers: Mapping[str, Heartbeat]) -> None:
        """Advance the comparison of the nodes."""
        heard = {node for node, beat in peers.items() if beat.health.get("comparison", {}).get("began")}
        self.comparison.poll(now, self.link, heard)

    @property
    def awaits_comparison(self) -> bool:
        """The go file can be seen before the outcome. A node that has failed must not stay as a spare."""
        return self.comparison.began and not self.comparison.called_here and not self.comparison.over

    def compare(self, nodes: Sequence[str], peers: Mapping[str, Heartbeat]) -> None:
        """Start comparing these nodes, once the network is known."""
        if not self.comparison.called and self.agree(nodes, peers):
            self.comparison.call(nodes, hold_port(self.link), self.link)

    def agree(self, members: Sequence[str], peers: Mapping[str, Heartbeat]) -> bool:
        """Choose the network that the members share. False while a probe is running."""
        known = {node: beat.health.get("network", {}) for node, beat in peers.items()}
        published = {node: (known | {self._me.node: self.facts()}).get(node, {}) for node in members}
        found = agreement(published)
        if found is None or not self.link.usable:
            return True
        between = rivals(found, self.link)
        if between and between not in self._probes:
            others = {node: its for node, its in published.items() if node != self._me.node}
            self._probes = {between: Background(partial(probe, self.link, between, others), "network probe")}
        if between and not self._probes[between].done():
            return False
        link = self._choose_link(found, between)
        if link.address != self.link.address:
            self.link = link
            self.reserve_port()
        self.link = link
        return True

    def start(self, master: str) -> str:
        """Choose the link that reaches the master. Returns why it is unusable, or ""."""
        link, odd = towards(self.link, master)
        if why := gone(link):
            return why
        for said in filter(None, (odd, idle_hcas(link))):
            self._notify(said)
        self.link = link
        self.end()
        return ""

    def end(self) -> None:
        """Stop the comparison, and accept no more probes."""
        self.comparison.end()
        if self._sink is not None:
            self._sink.close()
            self._sink = None

    def _choose_link(self, found: Agreement, between: tuple[Network, ...]) -> Link:
        if found.network is None or not between:
            self._log_once(found.reason)
            return self.link if found.network is None else over(self.link, found.network)
        measured = {str(network): what for network, what in self._probes[between].result().items()}
        standing = network_of(self.link, between) if self.link.fixed else found.network
        best, why = fastest(measured, str(standing))
        if self.link.fixed and best != str(standing):
            self._notify_once(Message("agent.interface_forced", interface=self.link.interface, reason=why))
        else:
            self._log_once(f"{found.reason}: {why}")
        return over(self.link, next(network for network in between if str(network) == best))

    def _log_once(self, text: str) -> None:
        if text and text != self._last_message and not self.link.fixed:
            self._last_message = text
            self._log(Message("agent.network", note=text))

    def _notify_once(self, text: str) -> None:
        if text != self._last_message:
            self._last_message = text
            self._notify(Message("agent.network", note=text))
