"""The types of `ciuic bench … --json`."""

from typing import NotRequired

from typing_extensions import TypedDict


class Collective(TypedDict):
    collective: str
    bytes: int
    calls: int
    seconds: float
    fastest_rank_s: float
    slowest_rank_s: float
    slowest_rank: int
    algorithm_bytes_per_s: float
    bus_bytes_per_s: float


class CommJson(TypedDict):
    backend: str
    ranks: int
    rows: list[Collective]


class SuspectPair(TypedDict):
    nodes: list[str]
    why: str


class PairsJson(TypedDict):
    nodes: list[str]
    bad: dict[str, str]
    doubtful: list[SuspectPair]


class Latency(TypedDict):
    p50_s: float
    p99_s: float
    mean_s: float
    max_s: float


class ReadJson(TypedDict):
    samples: int
    length: int
    source: Latency
    staged: NotRequired[Latency]
    staged_share: NotRequired[float]
