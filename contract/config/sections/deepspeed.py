"""[deepspeed]: ZeRO, communication, and DeepSpeed's own JSON. Nothing here imports DeepSpeed."""

from pathlib import Path
from typing import Any

from pydantic import Field

from contract.config.deepspeed_json.keys import AUTO, asked_for, unusable
from contract.config.recipe.text import file_problem, parse_json, read_text
from contract.config.sections.base import Section
from contract.errors import located, plainly, within
from contract.messages import Message


class DeepSpeed(Section):
    """How states are divided over the ranks. A DeepSpeed JSON has the meaning that it has for DeepSpeed.

    Its batch, precision, clipping, optimizer and scheduler go into [batch], [precision], [optimizer] and [schedule].
    """

    zero_stage: int = Field(default=2, ge=0, le=3)
    """What is divided: 1 optimizer states, 2 also gradients, 3 also weights. 0 divides nothing (fp32 only)."""
    reduce_bucket_size: int = Field(default=50_000_000, ge=1)
    """Elements reduced at once: smaller needs less memory, larger fewer messages (DeepSpeed: 500 million)."""
    expert_parallel: int = Field(default=1, ge=1)
    """Ranks over which the routed experts are divided (DeepSpeed's AutoEP): each computes its own and tokens travel to
    them. It helps when a layer's experts together do not fit beside each other, or ZeRO 3 spends its time gathering
    them; for small models the travel costs more than it saves. Divides ranks and experts; ZeRO 2 or 3."""
    offload_optimizer: bool = False
    """Keep optimizer states in the host's memory and update there: frees 12 bytes of device memory for each parameter
    that a rank keeps, and costs the way of gradients and weights and an update by the CPU in each step. Helps when the
    states do not fit and the batch is large (the step is rare then); first try a higher zero_stage or more ranks. On a
    CPU it changes nothing."""
    offload_param: bool = False
    """Keep the weights in the host's memory as well (ZeRO 3): each is fetched for each pass. Only where nothing else
    makes a model fit; the slowest of all choices."""
    timeout_s: int = Field(default=600, ge=10)
    """Seconds that a collective of the training may take before torch gives up (DeepSpeed: 600)."""
    config: str = ""
    """A DeepSpeed JSON file; "" has none. Relative: to the recipe, else to the working directory."""
    inline: dict[str, Any] = Field(default_factory=dict)
    """The same keys as in DeepSpeed's JSON, written here instead of in a file."""

    def settings(self) -> dict[str, Any]:
        """DeepSpeed's own keys from the file or the table, as far as they ask for something.

        Without those that say "auto", which is our default, and without features that are switched off.

        Raises:
            ValueError: the file is missing, unreadable or not a JSON object; the message is `config: sentence`.
        """
        return without_auto(asked_for(self.document()))

    def document(self) -> dict[str, Any]:
        """The file or the table as written, except for nulls, which mean the default. Raises like `settings`."""
        if not self.config:
            return self.inline
        try:
            value = _without_nulls(parse_json(read_text(Path(self.config))))
        except OSError as error:
            raise ValueError(located("config", file_problem(Path(self.config), error))) from error
        except ValueError as error:
            raise ValueError(located("config", located(self.config, plainly(error)))) from error
        if not isinstance(value, dict):
            raise ValueError(located("config", Message("deepspeed.object_expected", path=self.config)))  # noqa: TRY004
        return value

    def contradictions(self) -> list[str]:
        """Problems between keys of this section, the JSON file included."""
        found = []
        if self.offload_param and self.zero_stage < 3:
            found.append(
                located("offload_param", Message("config.offload_needs_zero_3", stage=self.zero_stage))
            )
        if self.config and self.inline:
            return [*found, located("inline", Message("config.config_and_inline"))]
        try:
            settings = self.settings()
        except ValueError as error:
            return [*found, str(error)]
        return [*found, *(within("config" if self.config else "inline", text) for text in unusable(settings))]


def without_auto(settings: dict[str, Any]) -> dict[str, Any]:
    """Without "auto", which other trainers fill in. `data_types` has an "auto" of DeepSpeed's own."""
    return {
        key: without_auto(value) if isinstance(value, dict) and key != "data_types" else value
        for key, value in settings.items()
        if value != AUTO
    }


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(inner) for key, inner in value.items() if inner is not None}
    return (
        [_without_nulls(inner) for inner in value if inner is not None] if isinstance(value, list) else value
    )
