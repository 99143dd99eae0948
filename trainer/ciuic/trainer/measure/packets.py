"""Packet loss during a transfer, from the counters of the transport that carried it: RDMA adapters, or TCP."""

import time
from dataclasses import dataclass
from pathlib import Path

_ROOT = Path("/")
_LEAST_LOST = 10  # the counters are the whole node's, and other traffic repeats a few packets
_RDMA_PACKET = 9000  # bytes at most
_TCP_SEGMENT = 65_536
_CACHE_S = 0.02  # the kernel reuses the values in hw_counters for 10 ms
_SENT = ("counters/port_xmit_packets", "hw_counters/tx_pkts")  # the second is EFA's
_LOST = (
    "counters/port_rcv_errors",
    "counters/port_xmit_discards",
    "hw_counters/packet_seq_err",
    "hw_counters/implied_nak_seq_err",
    "hw_counters/local_ack_timeout_err",
    "hw_counters/roce_adp_retrans",
    "hw_counters/retrans_pkts",
)


@dataclass(frozen=True, kw_only=True)
class Packets:
    """`lost`: dropped, damaged or sent again."""

    sent: int = 0
    lost: int = 0


@dataclass(frozen=True, kw_only=True)
class Counters:
    """The node's counters at one moment."""

    tcp: Packets
    rdma: Packets


def read_counters(hcas: str | None) -> Counters:
    """`hcas`: the adapters that count, as in NCCL_IB_HCA ("" for all); None if the transfer cannot use RDMA."""
    ports = [] if hcas is None else _ports(hcas)
    if ports:
        time.sleep(_CACHE_S)
    sent = sum(max(_number(port / name) for name in _SENT) for port in ports)
    lost = sum(_number(port / name) for port in ports for name in _LOST)
    return Counters(tcp=_tcp(), rdma=Packets(sent=sent, lost=lost))


def lost_share(before: Counters, after: Counters, *, size: int) -> float:
    """The share of packets lost while at least `size` bytes were sent; 0 for too few to mean anything."""
    for old, new, largest in ((before.rdma, after.rdma, _RDMA_PACKET), (before.tcp, after.tcp, _TCP_SEGMENT)):
        sent, lost = new.sent - old.sent, new.lost - old.lost
        if sent * largest >= size:
            return lost / sent if lost >= _LEAST_LOST else 0.0
    return 0.0


def _ports(hcas: str) -> list[Path]:
    """NCCL's syntax: `^` excludes, `=` asks for whole names instead of prefixes, `:N` selects a port."""
    exclude, exact = hcas.startswith("^"), hcas.lstrip("^").startswith("=")
    entries = [entry.split(":")[:2] for entry in hcas.lstrip("^=").split(",") if entry]

    def listed(port: Path) -> bool:
        device = port.parents[1].name
        return any(
            (device == name if exact else device.startswith(name)) and number in ([], [port.name])
            for name, *number in entries
        )

    ports = _ROOT.glob("sys/class/infiniband/*/ports/*")
    return [port for port in ports if not entries or listed(port) != exclude]


def _number(path: Path) -> int:
    try:
        return int(path.read_text(encoding="ascii"))
    except (OSError, ValueError):  # each driver has only some of the counters
        return 0


def _tcp() -> Packets:
    """Of this network namespace."""
    lines = (_ROOT / "proc/net/snmp").read_text(encoding="ascii").splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    counts = dict(zip(names, values, strict=True))
    return Packets(sent=int(counts["OutSegs"]), lost=int(counts["RetransSegs"]))
