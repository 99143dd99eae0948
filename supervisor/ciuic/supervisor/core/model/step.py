"""The step that the commands, the dashboard and the digest show."""

from ciuic.config import RunConfig
from ciuic.formats.journal.history import History
from ciuic.states import RunState
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.goodput import reached_step, steps_recorded
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.status import step_of
from ciuic.supervisor.core.model.training import training_of


def reports_steps(history: History, observation: Observation, config: RunConfig | None) -> bool:
    """False for a custom script that is past its start and has never reported a step."""
    custom = config is not None and not can(observation, config, Capability.FULL_PROGRESS)
    starting = history.state in {RunState.PENDING, RunState.STARTING}
    return not custom or starting or observation.resume_step is not None or steps_recorded(history)


def shown_step(
    history: History, observation: Observation, config: RunConfig | None, logged: int | None = None
) -> int | None:
    """None if unknown. `logged`: the last step in the metrics, if nothing else shows progress."""
    if (training := training_of(observation)) and training.counted:
        return training.counted
    if reports_steps(history, observation, config):
        return logged or step_of(history, observation)
    return max(0, reached_step(observation)) or logged
