"""Reads what the memory estimate needs, so that the choice of a smaller size does no I/O."""

from ciuic.config import RunConfig
from ciuic.config.memory.estimate import ModelFacts, read_model_facts


class ModelFactsReader:
    """Reads the model's facts, once per configuration and only for runs that set `job.min_nodes`."""

    def __init__(self) -> None:
        self._config: RunConfig | None = None
        self._facts: ModelFacts | None = None

    def poll(self, config: RunConfig) -> ModelFacts | None:
        """None if there is no estimate for this recipe, or its files cannot be read."""
        if not config.job.min_nodes:
            return None
        if config != self._config:
            try:
                found = read_model_facts(config)
            except (OSError, ValueError):
                return None
            self._config, self._facts = config, found if isinstance(found, ModelFacts) else None
        return self._facts
