"""Selects one network for all nodes from what each publishes in its heartbeat."""

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.agent.network import Link
from ciuic.messages import Message, join
from ciuic.messages.compose import because
from ciuic.node.machine import Network
from ciuic.node.network.addresses import read_addresses
from ciuic.node.network.agree import Agreement, agree
from ciuic.node.network.choose import Choice, choose
from ciuic.node.network.links import Candidate, Tier
from ciuic.node.sysfs import read_machine

_PUBLISHED = 6  # a heartbeat is small, and the best come first
_RIVALS = 3


def facts(link: Link, sinks: Mapping[str, int]) -> dict[str, Any]:
    """For the heartbeat: this node's usable networks, and the ports (by address) at which it accepts probes."""
    if not link.usable:
        return {}
    return {
        item.name: {
            "addresses": [str(ip) for ip in item.addresses],
            "tier": int(item.tier),
            "rate": item.rate,
            "default": item.default,
            "under": sorted(item.under),
            "sinks": {str(ip.ip): sinks[str(ip.ip)] for ip in item.addresses if str(ip.ip) in sinks},
        }
        for item in link.usable[:_PUBLISHED]
    }


def addresses(link: Link) -> list[str]:
    """Where a probe may want to reach this node: none when there is one network only, and nothing to tell apart."""
    found = [item.addresses[0] for item in link.usable[:_PUBLISHED]]
    return [str(ip.ip) for ip in found] if len({ip.network for ip in found}) > 1 else []


def _choice(published: Mapping[str, Any]) -> Choice:
    usable = []
    for name, its in published.items():
        found = tuple(ipaddress.ip_interface(text) for text in its["addresses"])
        usable.append(
            Candidate(
                name=name,
                address=found[0],
                addresses=found,
                tier=Tier(its["tier"]),
                rate=its["rate"],
                default=its["default"],
                under=frozenset(its["under"]),
            )
        )
    return Choice(usable=tuple(usable))


def agreement(published: Mapping[str, Mapping[str, Any]]) -> Agreement | None:
    """What the members have in common, according to their heartbeats; None if one of them reports nothing."""
    if len(published) < 2 or not all(published.values()):
        return None
    return agree({name: _choice(its) for name, its in published.items()})


def rivals(found: Agreement, link: Link) -> tuple[Network, ...]:
    """The networks that a probe has to tell apart, the one agreed on first; () when there is nothing to tell.

    Where somebody has set the interface, only to say whether another one is faster.
    """
    if found.network is None or not found.rivals:
        return ()
    candidates = (found.network, *found.rivals[:_RIVALS])
    return candidates if not link.fixed or network_of(link, candidates) is not None else ()


def network_of(link: Link, candidates: Sequence[Network]) -> Network | None:
    """The one of these that the link is in."""
    here = ipaddress.ip_address(link.address)
    return next((network for network in candidates if here in network), None)


def over(link: Link, network: Network) -> Link:
    """This node's way into a network that it is on. What somebody has set on this node is obeyed."""
    if link.fixed:
        return link
    for item in link.usable:
        mine = next((ip for ip in item.addresses if ip.ip in network), None)
        if mine is not None:
            return _over(link, item.name, str(mine.ip))
    return link


def towards(link: Link, master: str) -> tuple[Link, str]:
    """This node's way to the master: over its interface in the same network. The sentence is "" when nothing is odd."""
    if not link.usable or master == link.address:
        return link, ""
    there = ipaddress.ip_address(master)
    for item in link.usable:
        mine = next((ip for ip in item.addresses if there in ip.network), None)
        if mine is not None and (not link.fixed or item.name == link.interface):
            return _over(link, item.name, str(mine.ip)), ""
    code = "agent.fixed_interface_routed" if link.fixed else "agent.routed"
    return link, Message(code, interface=link.interface, master=master)


def _over(link: Link, interface: str, address: str) -> Link:
    if link.fixed or interface == link.interface:
        return replace(link, address=address)
    return replace(link, interface=interface, address=address, nccl=f"={interface}")


def gone(link: Link, sysfs: Path = Path("/sys")) -> str:
    """Why the interface that was chosen cannot be used any more, "" when it can or nothing is known."""
    now = _again(sysfs) if link.usable else None
    if now is None or link.fixed or any(item.name == link.interface for item in now.usable):
        return ""
    why = next(
        (item.why for item in now.rejected if item.name == link.interface), Message("agent.interface_gone")
    )
    return Message("agent.interface_failed", interface=link.interface, address=link.address, reason=why)


def idle_hcas(link: Link, sysfs: Path = Path("/sys")) -> str:
    """Which of the HCAs that were chosen will not be used, and why; "" when all will. NCCL passes over them by itself."""
    now = _again(sysfs) if link.hcas and not link.hcas_fixed else None
    if now is None:
        return ""
    left = _hcas(now.nccl_hca or "")
    why = {item.name.partition(":")[0]: item.why for item in now.rejected}
    lost = [name for name in _hcas(link.hcas) if name not in left]
    told = join(because(name, why.get(name) or Message("agent.interface_gone")) for name in lost)
    return Message("agent.adapters_failed", adapters=told) if told else ""


def _hcas(setting: str) -> list[str]:
    return [name.partition(":")[0] for name in setting.removeprefix("=").split(",") if name]


def _again(sysfs: Path) -> Choice | None:
    try:
        return choose(read_machine(sysfs, read_addresses(sysfs)))
    except OSError:
        return None
