"""Agent 0 measures the networks that the advertised rates do not tell apart, to other members' sinks."""

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Any

from ciuic.agent.network import Link
from ciuic.messages import Message
from ciuic.node.machine import Network
from ciuic.node.network.probe import Measured, throughput

_PARTNERS = 2  # a single one could be the node whose own link is slow


def probe(
    link: Link, networks: Sequence[Network], others: Mapping[str, Mapping[str, Any]]
) -> dict[Network, Measured]:
    """What each network carries: the least to any partner. `others`: from the other members' heartbeats."""
    nothing = Measured(bits_per_s=0.0, problem=Message("agent.no_probe_server"))
    return {
        network: min(
            (throughput(*way) for way in _ways(link, network, others)),
            key=lambda item: item.bits_per_s,
            default=nothing,
        )
        for network in networks
    }


def _ways(
    link: Link, network: Network, others: Mapping[str, Mapping[str, Any]]
) -> list[tuple[str, str, int]]:
    """(our address, theirs, their port) in this network, for a few of the others."""
    mine = next((str(ip.ip) for item in link.usable for ip in item.addresses if ip.ip in network), None)
    theirs = [
        (address, port)
        for its in others.values()
        for item in its.values()
        for address, port in item.get("sinks", {}).items()
        if ipaddress.ip_address(address) in network
    ]
    return [(mine, address, port) for address, port in theirs[:_PARTNERS]] if mine else []
