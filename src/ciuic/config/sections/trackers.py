"""[trackers]: experiment trackers that receive the metrics of each step."""

import importlib.util
import os
from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal

from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located
from ciuic.system.installation import not_installed

# Service → (variable with its key, variable that may say "offline", variables that workers should see).
SERVICES: Mapping[str, tuple[str, str, tuple[str, ...]]] = MappingProxyType(
    {
        "wandb": ("WANDB_API_KEY", "WANDB_MODE", ("WANDB_BASE_URL",)),
        "swanlab": ("SWANLAB_API_KEY", "SWANLAB_MODE", ("SWANLAB_API_HOST", "SWANLAB_WEB_HOST")),
    }
)


class Trackers(Section):
    """Rank 0 writes TensorBoard files. A separate process uploads to the services, so training never waits for them."""

    tensorboard: Literal["auto", "on", "off"] = "auto"
    """Write event files to `tensorboard/` in the run directory, continuous across restarts. auto: if the package is
    installed."""
    wandb_project: str = ""
    """Project at Weights & Biases; "": not used. The key comes from WANDB_API_KEY."""
    wandb_entity: str = ""
    """User or team that owns the project; "" uses the API key's default."""
    swanlab_project: str = ""
    """Project at SwanLab; "": not used. The key comes from SWANLAB_API_KEY."""
    swanlab_workspace: str = ""
    """Workspace that owns the project; "" uses the API key's default."""

    @property
    def services(self) -> tuple[str, ...]:
        """The services that are wanted."""
        wanted = {"wandb": self.wandb_project, "swanlab": self.swanlab_project}
        return tuple(name for name, project in wanted.items() if project)

    @property
    def variables(self) -> tuple[str, ...]:
        """Names of environment variables that the processes at the workers need."""
        found = (SERVICES[name] for name in self.services)
        return tuple(name for key, mode, others in found for name in (key, mode, *others))

    def contradictions(self) -> list[str]:
        problems = []
        if self.tensorboard == "on" and not _installed("tensorboard"):
            problems.append(located("tensorboard", not_installed("tensorboard")))
        for name in self.services:
            key, mode, _ = SERVICES[name]
            if not _installed(name):
                problems.append(located(f"{name}_project", Message("config.package_missing", package=name)))
            elif not os.environ.get(key) and os.environ.get(mode) != "offline":
                problems.append(
                    located(f"{name}_project", Message("config.tracker_key_missing", key=key, mode=mode))
                )
        return problems


def _installed(package: str) -> bool:
    return importlib.util.find_spec(package) is not None
