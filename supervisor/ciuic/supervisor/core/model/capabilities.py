"""What a run's ranks can do. Rules ask this instead of the kind of job."""

from functools import reduce
from operator import and_

from ciuic.config import RunConfig
from ciuic.formats.protocol.capabilities import Capability, flags_of
from ciuic.supervisor.core.model.observation import Observation

__all__ = ["Capability", "can", "capabilities", "presumed"]


def presumed(config: RunConfig) -> Capability:
    """For ranks that have yet to report, and under an older agent."""
    if config.job.command:
        return Capability(0)
    return Capability(sum(Capability) - (0 if config.checkpoint.memory else Capability.SNAPSHOTS))


def capabilities(observation: Observation, config: RunConfig) -> Capability:
    """What all ranks of the observed generation can do."""
    reports = observation.reported_capabilities or {()}
    return reduce(and_, (flags_of(words) if words else presumed(config) for words in reports))


def can(observation: Observation, config: RunConfig, capability: Capability) -> bool:
    return capability in capabilities(observation, config)
