"""Select one network for all nodes of a run, whatever each names its interface. Pure."""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass

from ciuic.messages import Message, join
from ciuic.node.machine import Network
from ciuic.node.network.choose import Choice
from ciuic.node.network.links import ASSUMED, Candidate


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """`network` is None where the nodes have none in common: then each goes its own way and routers must connect them.

    `rivals` are networks that the advertised rates cannot tell from the one agreed on: a probe between two nodes decides.
    """

    network: Network | None
    reason: str = ""
    rivals: tuple[Network, ...] = ()


def agree(nodes: Mapping[str, Choice]) -> Agreement:
    """The fastest network that every node is on; as fast as its slowest node there."""
    lost = sorted(name for name, choice in nodes.items() if not choice.usable)
    if lost or not nodes:
        why = (
            Message("network.nodes_without_interface", nodes=", ".join(lost))
            if lost
            else Message("network.no_nodes")
        )
        return Agreement(network=None, reason=why)
    on = {network: _members(network, nodes) for network in _networks(nodes)}
    common = [network for network, members in on.items() if len(members) == len(nodes)]
    if not common:
        return Agreement(network=None, reason=_apart(nodes, on))
    ranked = sorted(common, key=lambda network: _order(network, on[network]))
    best = ranked[0]
    # Two networks over the same interfaces are no rivals: a probe would compare a cable with itself.
    rivals = tuple(
        other
        for other in ranked[1:]
        if _alike(on[other], on[best])
        and any(on[other][name].under != way.under for name, way in on[best].items())
    )
    text = Message("network.common", network=best, count=len(nodes), gbps=_slowest(on[best]) / 1000)
    if rivals:
        text = Message("network.common_tied", choice=text, rivals=join(rivals, "list"))
    return Agreement(network=best, reason=text, rivals=rivals)


def _networks(nodes: Mapping[str, Choice]) -> list[Network]:
    """Those with more than one address; a network inside another one that is there too is a wrong prefix length."""
    found = {
        ip.network
        for choice in nodes.values()
        for item in choice.usable
        for ip in item.addresses
        if ip.network.num_addresses > 1
    }
    return [
        network
        for network in sorted(
            found, key=lambda item: (item.version, int(item.network_address), item.prefixlen)
        )
        if not any(other != network and _inside(network, other) for other in found)
    ]


def _inside(network: Network, other: Network) -> bool:
    if isinstance(network, ipaddress.IPv4Network):
        return isinstance(other, ipaddress.IPv4Network) and network.subnet_of(other)
    return isinstance(other, ipaddress.IPv6Network) and network.subnet_of(other)


def _members(network: Network, nodes: Mapping[str, Choice]) -> dict[str, Candidate]:
    """The best interface of each node that is on this network."""
    found = {}
    for name, choice in nodes.items():
        item = next((item for item in choice.usable if any(ip.ip in network for ip in item.addresses)), None)
        if item is not None:
            found[name] = item
    return found


def _slowest(members: Mapping[str, Candidate]) -> int:
    return min(item.rate or ASSUMED for item in members.values())


def _weight(members: Mapping[str, Candidate]) -> tuple[int, int]:
    return max(item.tier for item in members.values()), -_slowest(members)


def _alike(one: Mapping[str, Candidate], other: Mapping[str, Candidate]) -> bool:
    """Whether the advertised rates do not tell one from the other: the same, or some unknown."""
    known = all(item.rate for members in (one, other) for item in members.values())
    (tier, rate), (its_tier, its_rate) = _weight(one), _weight(other)
    return tier == its_tier and (rate == its_rate or not known)


def _order(network: Network, members: Mapping[str, Candidate]) -> tuple[object, ...]:
    """By rate; private ones first; then where most nodes have their default route; then IPv4 first and by number."""
    routed = sum(item.default for item in members.values())
    return (*_weight(members), network.is_global, -routed, network.version, int(network.network_address))


def _apart(nodes: Mapping[str, Choice], on: Mapping[Network, Mapping[str, Candidate]]) -> str:
    """Why there is no common network. One that more than half have accuses the rest; else routers connect them, or nothing does."""
    most = max(on, key=lambda network: len(on[network]), default=None)
    if most is None or len(on[most]) * 2 <= len(nodes):
        return Message("network.routed")
    missing = sorted(nodes.keys() - on[most].keys())
    return Message(
        "network.nodes_outside",
        nodes=join(missing, "list"),
        count=len(missing),
        network=most,
        others=len(on[most]),
    )
