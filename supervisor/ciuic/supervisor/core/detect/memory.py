"""Host memory that will reach its limit before the training ends, from the agents' forecasts."""

from collections.abc import Iterator

from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.memory import MEMORY, MemoryReport
from ciuic.messages import Message
from ciuic.supervisor.core.messages.truncate import duration
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import Observation

_SLACK = 1.5  # so that a warning does not come and go when the limit and the end are close together


def threatened(observation: Observation, slack: float = 1.0) -> dict[str, MemoryReport]:
    """By node. Only one node may know how far the training has come."""
    found = {seen.node: beat.health[MEMORY] for seen, beat in observation.agents if MEMORY in beat.health}
    found = {node: item for node, item in found.items() if item["generation"] == observation.generation}
    ends_s = slack * min((item["ends_s"] for item in found.values()), default=0)
    return {node: it for node, it in found.items() if "forecast" in it and it["forecast"]["left_s"] < ends_s}


def memory_warning(inputs: JudgeInput) -> Iterator[Warned]:
    """One for the run, about the node that has the least time."""
    slack = _SLACK if MEMORY in inputs.history.warnings else 1.0
    found = {node: item["forecast"] for node, item in threatened(inputs.observation, slack).items()}
    if found and not inputs.job_over:
        node, first = min(found.items(), key=lambda pair: pair[1]["left_s"])
        reason = Message(
            "host_memory.grows",
            node=node,
            used=first["used"] / 1e9,
            limit=first["limit"] / 1e9,
            rate=first["rate"] * 60 / 1e6,
            time=duration(first["left_s"]),
        )
        more = Message("host_memory.machine") if first["machine"] else Message("host_memory.job")
        yield Warned(topic=MEMORY, reason=reason, advice=Message("host_memory.advice", more=more))
    elif inputs.observation.agents:
        yield Warned(topic=MEMORY, reason="")
