"""Which HCAs NCCL should use. Pure.

Only active ports; those beside the GPUs where the topology shows any; one link layer; of these the fastest.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ciuic.formats.layout import by_number
from ciuic.messages import Message, join
from ciuic.node.machine import (
    FOR_STORAGE,
    Hca,
    Interface,
    Kind,
    Layer,
    Machine,
    Port,
    PortState,
    Verbs,
)
from ciuic.node.network.pci_distance import Distance, beside


@dataclass(frozen=True, kw_only=True)
class Rejected:
    """An interface or HCA that was not taken."""

    name: str
    why: str


@dataclass(frozen=True, kw_only=True)
class HcaChoice:
    """`setting` is the value of NCCL_IB_HCA, None when it is better not set. `distant` names what only was too far."""

    setting: str | None
    taken: tuple[tuple[Hca, Port], ...] = ()
    rejected: tuple[Rejected, ...] = ()
    distant: frozenset[str] = frozenset()
    reason: str = ""
    warnings: tuple[str, ...] = ()


_Ports = list[tuple[Hca, Port]]
_Near = tuple[frozenset[str], Distance]


def choose_hcas(machine: Machine) -> HcaChoice:
    """The HCAs for the GPUs of this machine, with what was left out and why."""
    if not machine.hcas:
        return HcaChoice(setting=None, reason=Message("network.no_hca"))
    sieve = _Exclusions()
    eligible = [hca for hca in machine.hcas if not sieve.drop(hca, unsuited(machine, hca))]
    ports: _Ports = [(hca, port) for hca in eligible for port in hca.ports]
    near = _beside(machine, eligible)
    awake = sieve.keep(ports, lambda _, port: _inactive(port))
    left = awake if near is None else sieve.keep(awake, lambda hca, _: _far(hca, near))
    distant = {hca.name: port.layer for hca, port in awake if (hca, port) not in left}
    if any(not _for_storage(machine, hca, port) for hca, port in left):
        left = sieve.keep(
            left, lambda *both: Message("network.storage_name") if _for_storage(machine, *both) else ""
        )
    layer = _layer(left)
    left = sieve.keep(left, lambda _, port: "" if port.layer is layer else _mixed(port.layer, layer))
    best = max((port.rate for _, port in left), default=0)
    left = sieve.keep(left, lambda _, port: "" if port.rate == best else _slower(port, best))
    return HcaChoice(
        setting=_setting(left) if left else None,
        taken=tuple(left),
        rejected=sieve.told({hca.name for hca, _ in left}),
        distant=frozenset(name for name, of in distant.items() if of is layer or not left),
        reason=_reason(left, near, best, machine),
        warnings=(*_without_address(machine, left), *_warnings(left, near, ports, awake)),
    )


def unsuited(machine: Machine, hca: Hca) -> str:
    """Why NCCL should never use this device whatever the state of its ports, "" when it may."""
    if hca.verbs is not Verbs.CA:
        return Message(f"network.verbs_{hca.verbs.lower()}")
    whole = _whole(machine, hca)
    guests = _guests(machine)
    if guests and hca.name not in guests:
        return Message("network.outside_container")
    if whole is not None and not guests:
        return Message("network.virtual_function", parent=whole.name)
    if hca.subfunction:
        return Message("network.subfunction")
    if all(port.layer is Layer.UNKNOWN for port in hca.ports):
        return Message("network.unknown_link_layer") if hca.ports else Message("network.no_port")
    bond = _bond_over(machine, hca)
    return (
        Message("network.bond_member", master=bond)
        if bond and not _is_bonded_pair(machine, hca, bond)
        else ""
    )


def _whole(machine: Machine, hca: Hca) -> Hca | None:
    """The HCA of the card that this one is a virtual function of."""
    card = hca.place.parent_function
    return next((other for other in machine.hcas if card and other.place.function == card), None)


def _guests(machine: Machine) -> frozenset[str]:
    """In a container that sees the HCAs of the whole host: the virtual functions whose interfaces it was given."""
    here = {link.place.function for link in machine.interfaces}
    outside = {hca.place.function for hca in machine.hcas} - here
    mine = [hca for hca in machine.hcas if hca.place.parent_function and hca.place.function in here]
    theirs = any(hca.place.parent_function in outside for hca in mine)
    return frozenset(hca.name for hca in mine) if theirs else frozenset()


def _bond_over(machine: Machine, hca: Hca) -> str:
    """The bond that has an interface of this HCA as a leg, "" without one."""
    for link in machine.interfaces:
        # Bonded IPoIB does not concern InfiniBand itself; RoCE takes its addresses from the bond.
        if link.kind not in {Kind.ETHERNET, Kind.UNKNOWN}:
            continue
        same = bool(link.place.function) and link.place.function == hca.place.function
        master = machine.interface(link.master) if same or link.name in hca.netdevs else None
        if master is not None and master.kind is Kind.BOND:
            return master.name
    return ""


def _is_bonded_pair(machine: Machine, hca: Hca, bond: str) -> bool:
    """Whether this HCA stands for the whole bond: the driver shows a bonded pair of one card as one device."""
    if "bond" in hca.name:
        return True
    legs = [link for link in machine.interfaces if link.master == bond]
    others = [other for other in machine.hcas if other is not hca and _bond_over(machine, other) == bond]
    return not others and len({link.place.card for link in legs}) == 1


def _beside(machine: Machine, eligible: Sequence[Hca]) -> _Near | None:
    """By each link layer for itself: an Ethernet card nearer to a GPU says nothing about the InfiniBand beside it."""
    found: dict[Distance, frozenset[str]] = {}
    for layer in (Layer.INFINIBAND, Layer.ETHERNET):
        near = beside(
            machine.gpus, [hca for hca in eligible if any(port.layer is layer for port in hca.ports)]
        )
        if near is not None:
            level = max(near[1], Distance.PXB)  # any switch will do
            found[level] = found.get(level, frozenset()) | near[0]
    if not found:
        return None
    names, level = found[min(found)], min(found)
    active = {hca.name for hca in eligible if any(port.state is PortState.ACTIVE for port in hca.ports)}
    # Under one switch is evidence even while the port is down; less than that is not worth an empty list.
    return None if level > Distance.PXB and not names & active else (names, level)


def _far(hca: Hca, near: _Near) -> str:
    if hca.name in near[0]:
        return ""
    return Message("network.hca_other_numa" if near[1] is Distance.NODE else "network.hca_far")


def _inactive(port: Port) -> str:
    if port.state is PortState.ACTIVE:
        return ""
    if port.state is PortState.INIT:
        return Message("network.port_init", port=port.number)
    return Message("network.port_inactive", port=port.number, state=port.state)


def _for_storage(machine: Machine, hca: Hca, port: Port) -> bool:
    names = {link.name for link in machine.interfaces if machine.hca_port(link) == (hca, port)}
    return any(FOR_STORAGE.search(name) for name in {hca.name, *names, *port.netdevs})


def _layer(left: _Ports) -> Layer:
    """InfiniBand, unless RoCE is faster both by port and in all."""
    rates = {layer: [port.rate for _, port in left if port.layer is layer] for layer in Layer}
    roce, native = rates[Layer.ETHERNET], rates[Layer.INFINIBAND]
    if not native or (roce and max(roce) > max(native) and sum(roce) > sum(native)):
        return Layer.ETHERNET
    return Layer.INFINIBAND


def _mixed(layer: Layer, taken: Layer) -> str:
    words = {Layer.INFINIBAND: "InfiniBand", Layer.ETHERNET: "RoCE", Layer.UNKNOWN: "unknown"}
    return Message("network.mixed_layers", layer=words[layer], selected=words[taken])


def _slower(port: Port, best: int) -> str:
    return (
        Message("network.hca_slower", gbps=port.rate, selected=best)
        if port.rate
        else Message("network.hca_rate_unknown", selected=best)
    )


def _setting(left: _Ports) -> str:
    """Exact (`=`), because plain names are prefixes; the port only where its HCA has others that are not meant."""
    names = []
    for hca in sorted({hca.name: hca for hca, _ in left}.values(), key=lambda item: by_number(item.name)):
        taken = [port.number for other, port in left if other is hca]
        whole = len(taken) == len(hca.ports)
        names += [hca.name] if whole else [f"{hca.name}:{number}" for number in taken]
    return "=" + ",".join(names)


def _reason(left: _Ports, near: _Near | None, best: int, machine: Machine) -> str:
    if not left:
        return Message("network.no_suitable_hca", count=len(machine.hcas))
    word = "InfiniBand" if left[0][1].layer is Layer.INFINIBAND else "RoCE"
    return Message(
        "network.hcas_near_gpus" if near and near[1] < Distance.NODE else "network.hcas",
        count=len({hca.name for hca, _ in left}),
        layer=word,
        rate=f"{best} Gb/s" if best else Message("network.unknown_rate"),
    )


def _without_address(machine: Machine, left: _Ports) -> Iterable[str]:
    """RoCE ports with an interface that nobody has given an address, while others have one."""
    found = {
        hca.name: any(link.addresses for link in machine.interfaces if _through(machine, link, (hca, port)))
        for hca, port in left
        if port.layer is Layer.ETHERNET
        and any(_through(machine, link, (hca, port)) for link in machine.interfaces)
    }
    bare = ", ".join(name for name, has in found.items() if not has)
    if bare and any(found.values()):
        yield Message("network.roce_without_address", names=bare)


def _through(machine: Machine, link: Interface, port: tuple[Hca, Port]) -> bool:
    """Whether the packets of this interface, or of what is under it, leave through this port."""
    below = [machine.interface(name) for name in machine.under(link.name)]
    return any(machine.hca_port(item) == port for item in [link, *below] if item is not None)


def _warnings(left: _Ports, near: _Near | None, ports: _Ports, awake: _Ports) -> Iterable[str]:
    if near is None:
        return
    active = {hca.name for hca, _ in awake}
    cards = [card for card in {hca.name: hca.place.card for hca, _ in awake}.values() if card]
    # Of cards with two ports often one is wired; where both ports of some are, one that is not is missing.
    one_each = set(cards) if len(set(cards)) == len(cards) else set()
    meant = {hca.name for hca, _ in ports if hca.place.card not in one_each}
    missing = ", ".join(sorted(meant & near[0] - active, key=by_number))
    if missing and left:
        yield Message("network.local_hcas_inactive", names=missing)
    elif missing and awake:
        yield Message("network.no_local_hca_active", names=missing)


class _Exclusions:
    """Excludes HCAs and ports from the candidates, and keeps the reason for each."""

    def __init__(self) -> None:
        self._whole: dict[str, str] = {}
        self._ports: dict[str, dict[int, str]] = {}

    def drop(self, hca: Hca, why: str) -> bool:
        if why:
            self._whole[hca.name] = why
        return bool(why)

    def keep(self, left: _Ports, test: Callable[[Hca, Port], str]) -> _Ports:
        kept: _Ports = []
        for hca, port in left:
            why = test(hca, port)
            if why:
                self._ports.setdefault(hca.name, {})[port.number] = why
            else:
                kept.append((hca, port))
        return kept

    def told(self, taken: set[str]) -> tuple[Rejected, ...]:
        """One entry for an HCA, or one for a port where another port of its HCA is taken."""
        found = [Rejected(name=name, why=why) for name, why in self._whole.items()]
        for name, ports in self._ports.items():
            if name in taken:
                found += [Rejected(name=f"{name}:{number}", why=why) for number, why in ports.items()]
            else:
                found.append(Rejected(name=name, why=join(dict.fromkeys(ports.values()))))
        return tuple(sorted(found, key=lambda item: by_number(item.name)))
