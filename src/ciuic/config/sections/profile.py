"""[profile]: traces of a few steps, and a table of where their time went."""

from typing import Annotated

from pydantic import Field

from ciuic.config.sections.base import Section

Rank = Annotated[int, Field(ge=0)]


class Profile(Section):
    """Automatic profiling. `ciuic profile RUN` requests a profile at any time."""

    at_steps: list[Annotated[int, Field(ge=1)]] = Field(default_factory=list)
    """A profile begins after each of these steps."""
    every_steps: Annotated[int, Field(ge=0)] = 0
    """Steps between periodic profiles; 0 disables them."""
    steps: Annotated[int, Field(ge=1, le=20)] = 3
    """Steps per profile, after one warm-up step; on GPUs the default is 1. The summary shows the profiling
    overhead."""
    ranks: Annotated[list[Rank], Field(min_length=1, max_length=8)] = Field(default_factory=lambda: [0])
    """Ranks to profile. Each trace takes many megabytes; one healthy and one slow rank are usually enough."""
    on_slow: Annotated[int, Field(ge=0, le=100)] = 2
    """Maximum number of profiles per run that slow steps trigger automatically."""
    keep: Annotated[int, Field(ge=1, le=100)] = 10
    """Number of most recent profiles to keep per attempt."""

    def for_gpus(self) -> "Profile":
        """With one step unless `steps` is set: all ranks wait while a large model's trace is collected and written."""
        return self if "steps" in self.model_fields_set else self.model_copy(update={"steps": 1})
