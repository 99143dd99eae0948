"""Named scenarios with published figures. Data in presets/*.toml, each with its sources and what is assumed."""

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.resources import files
from typing import Any, Literal

from ciuic.formats.decoding import from_json


@dataclass(frozen=True, kw_only=True)
class Preset:
    """`published`: what the source observed, for comparison. `scenario`: keys of Scenario."""

    name: str
    about: str
    sources: tuple[str, ...]
    assumed: tuple[str, ...]
    published: str
    scenario: Mapping[str, Any]
    memory_sources: Mapping[str, str] = field(default_factory=dict)  # by key of `scenario.memory`


@dataclass(frozen=True, kw_only=True)
class PresetsJson:
    version: Literal[1] = 1
    presets: list[Preset]


def presets() -> dict[str, Preset]:
    """All presets by name."""
    folder = files("ciuic.supervisor.simulate") / "presets"
    texts = {
        item.name.removesuffix(".toml"): item.read_text("utf-8")
        for item in folder.iterdir()
        if item.name.endswith(".toml")
    }
    defaults = {"assumed": (), "published": ""}
    return {
        name: from_json(Preset, {"name": name, **defaults, **tomllib.loads(texts[name])})
        for name in sorted(texts)
    }
