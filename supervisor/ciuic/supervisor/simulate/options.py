"""Build a scenario from a preset, a configuration and command-line options, in rising priority."""

import csv
import json
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ciuic.config import ConfigError, load
from ciuic.config.models.size import parameter_count
from ciuic.config.sections.monitor import HANG_LIMITS
from ciuic.messages import Message, join
from ciuic.supervisor.simulate.presets import Preset, presets
from ciuic.supervisor.simulate.scenario import Arrival, Kind, Scenario
from ciuic.system.errors import located, plainly, required

POLICY = ("supervisor", "monitor", "checkpoint", "job")
_FROM_CONFIG = {"supervisor", "monitor", "checkpoint"}
_STATE_BYTES = 14  # per parameter: bf16 weights, fp32 weights and two fp32 moments


class ScenarioError(ValueError):
    """The scenario cannot be simulated; the text names every problem."""

    exit_code = 2


class RunConfigError(ScenarioError):
    """The run's configuration cannot be used."""

    exit_code = 78


def find_preset(name: str) -> Preset:
    """The preset with this name.

    Raises:
        ScenarioError: there is none; the known ones are named.
    """
    known = presets()
    if name not in known:
        raise ScenarioError(Message("simulate.unknown_preset", name=name, known=", ".join(known)))
    return known[name]


def scenario_of(
    base: Mapping[str, Any], config: Path | None, options: Mapping[str, Any], assignments: Sequence[str]
) -> Scenario:
    """The scenario, or every problem with it.

    Raises:
        ScenarioError: unknown keys, impossible numbers, or a configuration that cannot be read.
    """
    value = {**base, "policy": {name: dict(section) for name, section in base.get("policy", {}).items()}}
    if config is not None:
        _merge(value, _of_config(config))
    _merge(value, options)
    for item in assignments:
        _assign(value, item)
    hang = value.pop("hang_share", None)
    try:
        scenario = Scenario.model_validate(value)
        if hang is not None:
            scenario = scenario.model_copy(update={"kinds": with_hangs(scenario.kinds, hang)})
        _ = scenario.config  # its policy must be one that a run could have
    except ValidationError as error:
        lines = [located(_where(item["loc"]), required(item)) for item in error.errors(include_url=False)]
        raise ScenarioError(join(lines)) from error
    if problems := scenario.contradictions():
        raise ScenarioError(join(problems))
    return scenario


def _where(place: tuple[int | str, ...]) -> str:
    """Keys alone: where several types are allowed, pydantic names the type that it tried as well."""
    return ".".join(str(part) for part in place if isinstance(part, int) or part.isidentifier())


def with_hangs(kinds: Mapping[Kind, float], share: object) -> dict[Kind, float]:
    """The same kinds with this share of hangs, the others in their proportions.

    Raises:
        ScenarioError: the share is none, or nothing else is there to keep it company.
    """
    others: dict[Kind, float] = {kind: weight for kind, weight in kinds.items() if kind is not Kind.HANG}
    total = sum(others.values())
    if not isinstance(share, int | float) or not 0 <= share <= 1 or (share < 1 and not total):
        raise ScenarioError(Message("simulate.bad_hang_share", share=share))
    scaled: dict[Kind, float] = (
        {kind: weight / total * (1 - share) for kind, weight in others.items()} if share < 1 else {}
    )
    return scaled | {Kind.HANG: share}


_IN_DOWNTIME = ("detect", "restart", "start", "load", "queue", "repair", "spares", "cluster", "lemons")


def all_in(told: Mapping[str, Any]) -> dict[str, Any]:
    """What a down-time told as a whole says of everything else: all faults are alike, and cost nothing beside it.

    Raises:
        ScenarioError: something that it holds already is told as well.
    """
    if twice := [f"--{name}" for name in _IN_DOWNTIME if told.get(name)]:
        raise ScenarioError(Message("simulate.downtime_conflict", options=", ".join(twice)))
    kinds = dict.fromkeys(Kind, 0.0) | {Kind.CRASH: 1.0}
    return {
        "detect": dict.fromkeys(Kind, 0),
        "load": 0,
        "kinds": kinds,
        "spread": 0,
        "relapse": 0,
        "spares": 0,
    }


def read_trace(path: Path) -> tuple[Arrival, ...]:
    """Faults from a file: CSV lines `seconds[,kind]`, or a JSON list of numbers or of {"at_s", "kind"}.

    Raises:
        ScenarioError: it cannot be read; the line is named.
    """
    try:
        text = path.read_text("utf-8")
        if path.suffix == ".json":
            rows = [item if isinstance(item, dict) else {"at_s": item} for item in json.loads(text)]
        else:
            rows = [
                _row(line) for line in csv.reader(text.splitlines()) if line and not line[0].startswith("#")
            ]
    except (OSError, ValueError, TypeError) as error:
        said = plainly(error)
        raise ScenarioError(said if isinstance(error, OSError) else located(path, said)) from error
    found = []
    for number, row in enumerate(rows, start=1):
        try:
            found.append(Arrival.model_validate(row))
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            problem = located(".".join(map(str, first["loc"])), required(first))
            raise ScenarioError(
                Message("simulate.bad_trace_entry", path=path, number=number, problem=problem)
            ) from error
    if not found:
        raise ScenarioError(Message("simulate.empty_trace", path=path))
    return tuple(found)


def _row(line: list[str]) -> dict[str, str]:
    return dict(zip(("at_s", "kind"), (item.strip() for item in line if item.strip()), strict=False))


def _of_config(path: Path) -> dict[str, Any]:
    try:
        config = load(path)
    except ConfigError as error:
        raise RunConfigError(str(error)) from error
    policy: dict[str, Any] = {name: getattr(config, name).model_dump() for name in _FROM_CONFIG}
    monitor = policy["monitor"]
    for name in (*HANG_LIMITS, "hang_grace_s"):  # a limit that is listed counts as set
        if config.monitor.is_default(name) and config.monitor.grace_s:
            del monitor[name]
    policy["job"] = {
        "time_limit_min": config.job.time_limit_min,
        "signal_before_limit_s": config.job.signal_before_limit_s,
    }
    found: dict[str, Any] = {"nodes": config.job.nodes, "spares": config.job.spare_nodes, "policy": policy}
    if config.job.gpus_per_node:
        found["gpus_per_node"] = config.job.gpus_per_node
    if config.job.command:  # only the built-in trainer takes snapshots
        policy["checkpoint"]["memory"] = False
    elif parameters := parameter_count(config):
        found["memory"] = {"node_gb": parameters.total * _STATE_BYTES / config.job.nodes / 1e9}
    return {**found, "interval": "config"}


def _assign(value: dict[str, Any], item: str) -> None:
    """`key=value`, `detect.hang=600`, or a key of run.toml's sections: `supervisor.max_failures=20`."""
    key, equals, text = item.partition("=")
    names = key.strip().split(".")
    if not equals or not all(names):
        raise ScenarioError(Message("simulate.bad_assignment", item=item))
    try:
        new = tomllib.loads(f"v = {text.strip()}")["v"]
    except tomllib.TOMLDecodeError:
        new = text.strip()
    if names[0] in POLICY:
        names = ["policy", *names]
    for name in reversed(names):
        new = {name: new}
    _merge(value, new)


def _merge(value: dict[str, Any], more: Mapping[str, Any]) -> None:
    """Tables are merged, everything else is replaced."""
    for name, item in more.items():
        known = value.get(name)
        if isinstance(item, dict) and isinstance(known, dict):
            value[name] = dict(known)
            _merge(value[name], item)
        else:
            value[name] = item
