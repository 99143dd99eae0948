"""The addresses and default routes of a node: from the kernel by netlink, or recorded in addresses.json."""

import ipaddress
import json
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic.messages import Message
from ciuic.node.machine import Ip

RECORDED = "addresses.json"

_GETADDR, _GETROUTE, _DONE, _ERROR = 22, 26, 3, 2
_REQUEST_DUMP = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_IFA_ADDRESS, _IFA_LOCAL, _IFA_FLAGS = 1, 2, 8
_RTA_OIF, _RTA_PRIORITY, _RTA_MULTIPATH = 4, 6, 9
_TENTATIVE, _DAD_FAILED = 0x40, 0x08
_PASSING = 0x21  # deprecated; of IPv6 temporary, of IPv4 secondary
_MAIN_TABLE, _UNICAST, _SCOPE_LINK = 254, 1, 253
_V6_METRIC = 1024


@dataclass(frozen=True, kw_only=True)
class Addresses:
    """What others may reach, IPv4 first. `unread`: what was recorded and makes no sense."""

    interfaces: Mapping[str, tuple[Ip, ...]] = field(default_factory=dict)
    default_route: str = ""
    unread: tuple[str, ...] = ()

    def of(self, name: str) -> tuple[Ip, ...]:
        return tuple(ip for ip in self.interfaces.get(name, ()) if not ip.is_link_local)

    def near(self, name: str) -> tuple[Ip, ...]:
        """Those of IPv4 that only the same cable or switch reaches."""
        return tuple(ip for ip in self.interfaces.get(name, ()) if ip.is_link_local)


def read_addresses(root: Path) -> Addresses:
    """What was recorded beside this sysfs tree; of the running kernel where the tree is the kernel's own.

    Raises:
        OSError: nothing was recorded, or the kernel does not answer.
        ValueError: what was recorded cannot be read.
    """
    for place in (root / RECORDED, root / "sys" / RECORDED):
        if place.is_file():
            try:
                return parse_recorded(json.loads(place.read_text(encoding="utf-8")))
            except json.JSONDecodeError as error:
                raise ValueError(Message("network.invalid_json", file=RECORDED, error=error)) from error
    if root.resolve() == Path("/sys"):
        return kernel_addresses()
    raise FileNotFoundError(Message("network.no_address_file", root=root, file=RECORDED))


def parse_recorded(value: Any) -> Addresses:
    """From the shape of addresses.json, or from what `ip -j addr` prints. One broken entry does not hide the others.

    Raises:
        ValueError: there are no interfaces in it.
    """
    whole = value if isinstance(value, dict) else {"interfaces": value}
    links = whole.get("interfaces")
    if isinstance(links, list):  # `ip` prints {} for each interface that a filter leaves out
        links = {item["ifname"]: item for item in links if isinstance(item, dict) and item.get("ifname")}
    if not isinstance(links, dict):
        raise ValueError(Message("network.no_interfaces_recorded", file=RECORDED))  # noqa: TRY004 -- what a person recorded
    found: dict[str, list[Ip]] = {}
    unread: list[str] = []
    for name, known in links.items():
        base = name.partition("@")[0].partition(":")[0]  # eth0@if7 and the label eth0:1 are eth0
        entries = _entries(known.get("addr_info") if isinstance(known, dict) else known)
        for entry in sorted(entries, key=_passing):
            try:
                found.setdefault(base, []).extend(ip for ip in [_recorded_ip(entry)] if ip)
            except (ValueError, AttributeError):
                unread.append(
                    Message("network.invalid_address", file=RECORDED, name=name, entry=json.dumps(entry)[:80])
                )
    routes = []
    for entry in _entries(whole.get("routes")):
        try:
            routes += [route for route in [_recorded_route(entry)] if route]
        except (ValueError, TypeError, AttributeError):
            unread.append(Message("network.invalid_route", file=RECORDED, entry=json.dumps(entry)[:80]))
    return Addresses(
        interfaces={name: _ordered(ips) for name, ips in found.items()},
        default_route=min(routes)[2] if routes else "",
        unread=tuple(unread),
    )


def _passing(entry: Any) -> bool:
    """An address that IPv6 replaces after a while: only where there is no other."""
    return isinstance(entry, dict) and bool(entry.get("temporary") or entry.get("deprecated"))


def _entries(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _recorded_ip(entry: Mapping[str, Any]) -> Ip | None:
    if not entry.get("local") or entry.get("tentative") or entry.get("dadfailed"):
        return None
    local = ipaddress.ip_address(str(entry["local"]).partition("%")[0].partition("/")[0])
    prefix = entry.get("prefixlen")
    narrow = entry.get("scope") in {"host", "link", "nowhere"}
    return _usable(f"{local}/{local.max_prefixlen if prefix is None else prefix}", narrow=narrow)


def _recorded_route(entry: Mapping[str, Any]) -> tuple[bool, int, str] | None:
    """Sorts IPv4 first, then by metric."""
    target = str(entry.get("dst", ""))
    if target not in {"default", "0.0.0.0/0", "::/0"} or entry.get("type", "unicast") != "unicast":
        return None
    gateway = str(entry.get("gateway") or "")
    six = entry.get("family") == "inet6" or target == "::/0" or ":" in gateway
    hops = entry.get("nexthops") or [{}]
    device = entry.get("dev") or hops[0].get("dev") or ""
    metric = entry.get("metric")
    return (six, int(_V6_METRIC * six if metric is None else metric), str(device)) if device else None


def _usable(text: str, *, narrow: bool) -> Ip | None:
    """`narrow`: its scope ends at this host or its cable."""
    found = ipaddress.ip_interface(text)
    ip = found.ip
    if ip.is_link_local:
        return found if ip.version == 4 else None  # of IPv6 it is nothing without the interface beside it
    return None if narrow or ip.is_loopback or ip.is_multicast or ip.is_unspecified else found


def _ordered(ips: list[Ip]) -> tuple[Ip, ...]:
    return tuple(sorted(dict.fromkeys(ips), key=lambda ip: ip.version))


# -- the kernel ----------------------------------------------------------------------------------------------


def kernel_addresses() -> Addresses:
    """Of this network namespace.

    Raises:
        OSError: the kernel does not answer.
    """
    names = dict(socket.if_nameindex())
    found: dict[str, list[Ip]] = {}
    for body in sorted(_dump(_GETADDR), key=lambda body: bool(body[2] & _PASSING)):
        prefix, flags, scope, index = body[1], body[2], body[3], struct.unpack_from("=I", body, 4)[0]
        parts = dict(_attributes(body[8:]))
        if _IFA_FLAGS in parts:
            flags = struct.unpack("=I", parts[_IFA_FLAGS])[0]
        packed = parts.get(_IFA_LOCAL) or parts.get(_IFA_ADDRESS)
        if packed is None or flags & (_TENTATIVE | _DAD_FAILED):
            continue
        ip = _usable(f"{ipaddress.ip_address(packed)}/{prefix}", narrow=scope >= _SCOPE_LINK)
        if ip and index in names:
            found.setdefault(names[index], []).append(ip)
    routes = [(six, metric, names[index]) for six, metric, index in _kernel_routes() if index in names]
    return Addresses(
        interfaces={name: _ordered(ips) for name, ips in found.items()},
        default_route=min(routes)[2] if routes else "",
    )


def _kernel_routes() -> Iterator[tuple[bool, int, int]]:
    for body in _dump(_GETROUTE):
        family, target, table, kind = body[0], body[1], body[4], body[7]
        if target != 0 or table != _MAIN_TABLE or kind != _UNICAST:
            continue
        if family not in {socket.AF_INET, socket.AF_INET6}:
            continue
        parts = dict(_attributes(body[12:]))
        metric = struct.unpack("=I", parts[_RTA_PRIORITY])[0] if _RTA_PRIORITY in parts else 0
        if _RTA_OIF in parts:
            yield family == socket.AF_INET6, metric, struct.unpack("=i", parts[_RTA_OIF])[0]
        elif len(parts.get(_RTA_MULTIPATH, b"")) >= 8:  # several equal ways: the first stands for all
            yield family == socket.AF_INET6, metric, struct.unpack_from("=i", parts[_RTA_MULTIPATH], 4)[0]


def _dump(kind: int) -> Iterator[bytes]:
    """The bodies of all messages that answer a dump request."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as link:
        link.settimeout(5)
        link.bind((0, 0))
        link.send(struct.pack("=IHHIIB3x", 20, kind, _REQUEST_DUMP, 1, 0, socket.AF_UNSPEC))
        while True:
            data = link.recv(1 << 18)
            while data:
                length, what = struct.unpack_from("=IH", data)
                if what == _DONE:
                    return
                if what == _ERROR:
                    code = -struct.unpack_from("=i", data, 16)[0]
                    raise OSError(code, Message("network.netlink_refused"))
                yield data[16:length]
                data = data[(length + 3) & ~3 :]


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= 4:
        length, kind = struct.unpack_from("=HH", data)
        if length < 4:
            return
        yield kind, data[4:length]
        data = data[(length + 3) & ~3 :]
