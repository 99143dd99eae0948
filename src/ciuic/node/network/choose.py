"""The network of one node: which interface carries the sockets, which HCAs carry NCCL, and why. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ciuic.formats.layout import by_number
from ciuic.messages import Message, join, with_codes
from ciuic.node.machine import Interface, Kind, Machine
from ciuic.node.network.hcas import Rejected, choose_hcas
from ciuic.node.network.links import ASSUMED, Candidate, candidates, equals, rate_of, why_not
from ciuic.node.network.overrides import GLOO_SOCKET, NCCL_HCA, NCCL_SOCKET, Wanted, oddities


@dataclass(frozen=True, kw_only=True)
class Choice:
    """What is exported on this node. `usable`: everything that could be taken instead, best first.

    `undecided` names the interfaces that the advertised rates cannot tell from the one taken: a probe between the
    nodes decides.
    """

    interface: str = ""
    address: str | None = None
    nccl_socket: str | None = None
    nccl_hca: str | None = None
    gloo_socket: str | None = None
    reason: str = ""
    rejected: tuple[Rejected, ...] = ()
    warnings: tuple[str, ...] = ()
    undecided: tuple[str, ...] = ()
    usable: tuple[Candidate, ...] = field(default=(), repr=False)

    @property
    def ok(self) -> bool:
        """Whether there is an address that other nodes can reach."""
        return self.address is not None

    def variables(self) -> dict[str, str]:
        """What to export."""
        known = {NCCL_SOCKET: self.nccl_socket, NCCL_HCA: self.nccl_hca, GLOO_SOCKET: self.gloo_socket}
        return {name: value for name, value in known.items() if value}

    def as_json(self) -> dict[str, Any]:
        """The output of `ciuic tune --json`."""
        return {
            NCCL_SOCKET: self.nccl_socket,
            NCCL_HCA: self.nccl_hca,
            GLOO_SOCKET: self.gloo_socket,
            "address": self.address,
            **with_codes({"reason": self.reason}),
            "rejected": [{"name": item.name, "why": item.why} for item in self.rejected],
            "warnings": list(self.warnings),
        }


def choose(machine: Machine, wanted: Wanted | None = None) -> Choice:
    """The network of this node; what somebody has set wins."""
    wanted = wanted or Wanted()
    machine, narrow = _with_what_is_asked_for(machine, wanted)
    hcas = choose_hcas(machine)
    usable, unusable = candidates(machine, hcas)
    odd = list(oddities(wanted, machine, hcas))
    taken, alike = (usable[0] if usable else None), list[Candidate]()
    if wanted.source:
        name, address, why = _obeyed(machine, wanted, usable)
        odd += [Message("network.link_local", address=address)] if name in narrow else []
        odd += _regrets(machine, name, usable, address)
    elif taken is None:
        name, address, why = (
            "",
            None,
            Message("network.no_interface", rejected=_listing({item.name: item.why for item in unusable}, 8)),
        )
    else:
        alike = equals(taken, usable[1:])
        name, address, why = taken.name, str(taken.address.ip), _why(taken, usable, alike)
    rejected = [*unusable, *(_passed_over(item, usable, name) for item in usable if item.name != name)]
    rejected = [item for item in rejected if item.name != name]
    warnings = [*odd, *hcas.warnings]
    set_hca = (
        Message("network.variable_set", variable=NCCL_HCA, value=wanted.nccl_hca)
        if wanted.nccl_hca
        else hcas.reason
    )
    return Choice(
        interface=name,
        address=address,
        nccl_socket=wanted.nccl_socket or (f"={name}" if name and (address or wanted.source) else None),
        nccl_hca=wanted.nccl_hca or (hcas.setting if address else None),
        gloo_socket=wanted.gloo_socket or name or None,
        reason=join([why, set_hca, *warnings]),
        rejected=(*sorted(rejected, key=lambda item: by_number(item.name)), *hcas.rejected),
        warnings=tuple(warnings),
        undecided=tuple(item.name for item in alike),
        usable=tuple(usable),
    )


def _with_what_is_asked_for(machine: Machine, wanted: Wanted) -> tuple[Machine, set[str]]:
    """The machine, and the interfaces whose link-local address counts: they were asked for, and have no other."""
    names = wanted.named([link.name for link in machine.interfaces]) if wanted.source else []
    meant = [link for link in machine.interfaces if link.name in names]
    narrow = set() if any(link.addresses for link in meant) else {link.name for link in meant if link.near}
    links = [
        replace(link, addresses=link.near) if link.name in narrow else link for link in machine.interfaces
    ]
    return replace(machine, interfaces=tuple(links)), narrow


def _obeyed(machine: Machine, wanted: Wanted, usable: Sequence[Candidate]) -> tuple[str, str | None, str]:
    """Interface, address and reason for what somebody has set, as far as it exists here."""
    good = {item.name: item for item in usable}
    names = wanted.named([link.name for link in machine.interfaces])
    best = next((item for item in usable if item.name in names), None)
    if best is not None:
        return (
            best.name,
            str(best.address.ip),
            Message("network.configured", setting=wanted.source, name=best.name, rate=_rate(best.rate)),
        )
    link = next((machine.interface(name) for name in names if name not in good), None)
    if link is None:
        there = ", ".join(item.name for item in machine.interfaces) or Message("network.none")
        return (
            wanted.interface,
            None,
            Message("network.configured_missing", setting=wanted.source, present=there),
        )
    address = str(link.addresses[0].ip) if link.addresses else None
    if link.kind is Kind.LOOPBACK:
        address = address or "127.0.0.1"
    return (
        link.name,
        address,
        Message(
            "network.configured", setting=wanted.source, name=link.name, rate=_rate(rate_of(machine, link))
        ),
    )


def _regrets(machine: Machine, name: str, usable: Sequence[Candidate], address: str | None) -> list[str]:
    """What speaks against the interface that somebody has set."""
    link = machine.interface(name)
    found: list[str] = []
    why = why_not(machine, link) if link else ""
    if link and not address:
        found.append(Message("network.unreachable", name=name))
    elif why:
        found.append(join([name, why], "colon"))
    best = usable[0] if usable else None
    if best and link and best.name != name and _slower(machine, link, best):
        found.append(
            Message(
                "network.configured_slower",
                name=name,
                rate=_rate(rate_of(machine, link)),
                best=best.name,
                best_rate=_rate(best.rate),
            )
        )
    return found


def _slower(machine: Machine, link: Interface, best: Candidate) -> bool:
    rate = rate_of(machine, link)
    return best.rate is not None and rate is not None and best.rate > rate


def _why(taken: Candidate, usable: Sequence[Candidate], alike: Sequence[Candidate]) -> str:
    link = Message("network.link", name=taken.name, address=taken.address, rate=_rate(taken.rate))
    slower = [item for item in usable if item.tier == taken.tier and item not in (taken, *alike)]
    later = [item for item in usable if item.tier > taken.tier]
    if taken.against:
        link = Message("network.last_resort", link=link, drawback=taken.against)
    if alike:
        private = any(item.address.is_global for item in alike) and not taken.address.is_global
        basis = "private" if private else "default_route" if taken.default else "order"
        others = _listing({item.name: _rate(item.rate) for item in alike}, 3)
        return Message("network.tied", link=link, others=others, basis=Message(f"network.basis_{basis}"))
    if slower:
        return Message("network.fastest", link=link, count=1 + len(slower))
    if later:
        return Message("network.preferred", link=link, other=later[0].name, drawback=later[0].against)
    return Message("network.only_interface", link=link) if len(usable) == 1 else link


def _passed_over(item: Candidate, usable: Sequence[Candidate], taken: str) -> Rejected:
    best = next((other for other in usable if other.name == taken), None)
    rate = _rate(item.rate)
    why: str
    if best is None:
        why = Message("network.overridden", rate=rate)
    elif item.under == best.under:
        why = Message("network.same_link", selected=taken)
    elif item.weight < best.weight:
        why = Message("network.better_but_overridden", rate=rate, selected=taken)
    elif item.tier > best.tier:
        why = item.against
    elif item.weight > best.weight:
        why = Message("network.slower", rate=rate, selected=taken, selected_rate=_rate(best.rate))
    elif item.address.is_global and not best.address.is_global:
        why = Message("network.public_address", selected=taken)
    elif (best.default, best.near_default) > (item.default, item.near_default):
        why = Message("network.off_default_route", selected=taken)
    else:
        why = Message("network.listed_later", selected=taken)
    return Rejected(name=item.name, why=why)


def _rate(megabits: int | None) -> str:
    if megabits is None:
        return Message("network.assumed_rate", gbps=ASSUMED // 1000)
    return f"{megabits / 1000:g} Gb/s" if megabits >= 1000 else f"{megabits} Mb/s"


def _listing(notes: dict[str, str], limit: int) -> str:
    items = [Message("network.annotated", name=name, note=note) for name, note in notes.items()]
    listed = join(items[:limit], "list") or Message("network.none")
    return Message("network.and_more", items=listed, count=len(items) - limit) if items[limit:] else listed
