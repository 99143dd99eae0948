"""What an agent reports about its node's memory, in the `health` of its heartbeat."""

from typing import NotRequired, TypedDict

MEMORY = "memory"
EARLY = "memory-"  # begins the id of a command that writes the state while training continues


class Forecast(TypedDict):
    """In bytes and seconds. `rate`: of the growth; `left_s`: until `used` reaches `limit`, the `machine`'s or the job's."""

    used: int
    limit: int
    machine: bool
    rate: int
    left_s: int


class MemoryReport(TypedDict):
    """`ends_s`: until the training or its job ends. `writes`: how often the node has asked for the state to be written."""

    generation: int
    ends_s: int
    writes: int
    forecast: NotRequired[Forecast]
