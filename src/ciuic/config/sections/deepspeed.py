"""[deepspeed]: ZeRO, communication, and DeepSpeed's own JSON. Nothing here imports DeepSpeed."""

from pathlib import Path
from typing import Any

from pydantic import Field

from ciuic.config.deepspeed_json.keys import AUTO, asked_for
from ciuic.config.recipe.text import file_problem, parse_json, read_text
from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located, plainly


class DeepSpeed(Section):
    """Sharding of the training state across ranks. A DeepSpeed JSON keeps its DeepSpeed semantics.

    Its batch, precision, clipping, optimizer and scheduler go into [batch], [precision], [optimizer] and
    [schedule].
    """

    zero_stage: int = Field(default=2, ge=0, le=3)
    """ZeRO stage: 1 shards optimizer states, 2 also gradients, 3 also parameters. 0 shards nothing (fp32 only)."""
    reduce_bucket_size: int = Field(default=50_000_000, ge=1)
    """Elements reduced at once: smaller needs less memory, larger fewer messages (DeepSpeed: 500 million)."""
    expert_parallel: int = Field(default=1, ge=1)
    """Expert parallel size (DeepSpeed's AutoEP): routed experts are sharded across this many ranks. Useful when a
    layer's experts do not fit on one device or ZeRO 3 is dominated by gathering them; for small models the
    all-to-all costs more than it saves. Must divide the numbers of ranks and experts; needs ZeRO 2 or 3."""
    offload_optimizer: bool = False
    """Keep and update optimizer states in host memory. Frees 12 bytes of device memory per parameter in a rank's
    shard, at the cost of transfers and a CPU update at every step. Suits large batches; try a higher zero_stage or
    more ranks first. No effect when training on CPU."""
    offload_param: bool = False
    """Also keep parameters in host memory (ZeRO 3) and fetch them for each pass. The slowest option; a last resort."""
    timeout_s: int = Field(default=600, ge=10)
    """Timeout of collective operations, in seconds (DeepSpeed: 600). In a supervised run the default is raised above the
    timeouts in [monitor]."""
    config: str = ""
    """Path of a DeepSpeed JSON file, relative to the recipe or else the working directory; "" for none."""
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
            self.document()
        except ValueError as error:
            return [*found, str(error)]
        return found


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
