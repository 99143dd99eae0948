"""Validates changes to the settings of an existing run between attempts."""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ciuic.config.deepspeed_json.apply import unusable
from ciuic.config.epochs import with_epochs
from ciuic.config.ineffective import ineffective_warnings, without_dropped
from ciuic.config.launchers import automatic_mode, with_launch_mode
from ciuic.config.load import (
    ConfigError,
    Problem,
    anchored_command,
    as_problems,
    contradictions,
    override,
    problem_of,
)
from ciuic.config.recipe.overrides import expand_override, parse_override
from ciuic.config.run_config import RunConfig
from ciuic.config.sections.job import Job
from ciuic.config.sections.monitor import HANG_LIMITS, Monitor
from ciuic.messages import Message
from ciuic.system.errors import located
from ciuic.system.secrets import conceal_words, concealed_names, escape, is_secret

_ORDER = "config.fixed_data_order"
_IDENTITY = "config.fixed_identity"
# Setting → code of the reason why it cannot change.
IMMUTABLE: Mapping[str, str] = {
    "run.name": _IDENTITY,
    "run.root": _IDENTITY,
    "run.seed": _ORDER,
    "job.executor": _IDENTITY,
    "job.script": _IDENTITY,
    "job.inherit_environment": _IDENTITY,
    "data.path": _ORDER,
    "data.corpora": _ORDER,
    "data.long_records": _ORDER,
    "run.epoch_samples": _ORDER,
    "batch.sequence_length": _ORDER,
    "deepspeed.config": "config.fixed_json",
    "model.preset": "config.fixed_preset",
    "model.hf_config": "config.fixed_initial_model",
    "model.init_from": "config.fixed_initial_model",
}
_SIZES = (
    "family", "vocab_size", "hidden_size", "intermediate_size", "moe_intermediate_size", "layers", "dense_layers",
    "attention_heads", "q_lora_rank", "kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim",
    "routed_experts", "shared_experts", "index_heads", "index_head_dim",
)  # fmt: skip
_OF_SIZE = frozenset(f"model.{key}" for key in _SIZES)


@dataclass(frozen=True, kw_only=True)
class Setting:
    """One value that changes."""

    key: str
    before: Any
    after: Any

    def __str__(self) -> str:
        return f"{self.key}: {self.before!r} → {self.after!r}"


def amended(
    config: RunConfig,
    overrides: Sequence[str],
    *,
    source: str,
    saved: int | None,
    warn: Callable[[str], None] = lambda _: None,
) -> tuple[RunConfig, tuple[Setting, ...]]:
    """The run's configuration with `section.key=value` overrides, and what they change; unchanged ones are left out.

    `saved`: the step of the run's newest checkpoint, which a network of other sizes could not go on from. `warn`
    is told of changes that have no effect.

    Raises:
        ConfigError: with every problem: a key that cannot change any more, or a configuration that cannot be used.
    """
    before = config.model_dump(mode="json")
    value = config.model_dump(mode="json")
    problems = [problem for item in overrides if (problem := override(value, item))]
    changed = changed_settings(before, value)
    problems += [
        Problem(where=item.key, what=Message("config.immutable", why=Message(IMMUTABLE[item.key])))
        for item in changed
        if item.key in IMMUTABLE
    ]
    problems += [  # ciuic's trainer and a program of one's own cannot read each other's checkpoints
        Problem(where=item.key, what=Message("config.immutable", why=Message(_IDENTITY)))
        for item in changed
        if item.key == "job.command" and not (item.before and item.after)
    ]
    if problems:
        raise ConfigError(source, problems)
    try:
        found = RunConfig.model_validate(value)
    except ValidationError as error:
        raise ConfigError(
            source, [problem_of(item, value) for item in error.errors(include_url=False)]
        ) from error
    for text in ineffective_warnings(found, {".".join(item.key.split(".")[:2]) for item in changed}):
        warn(text)
    found = without_dropped(found)
    found = found.model_copy(update={"job": _relaunched(config.job, found.job, overrides)})
    found = found.model_copy(update={"monitor": _with_explicit_limits(found.monitor, overrides)})
    found, sentences = with_epochs(found, trained=config if saved is not None else None)
    # Keys of DeepSpeed's that an earlier version took, and this one refuses, go on as they did.
    if found.deepspeed.inline != config.deepspeed.inline:
        sentences += unusable(found)
    problems = contradictions(found, frozenset()) + as_problems(sentences)
    if saved is not None and 0 < found.run.steps <= saved and found.run.steps != config.run.steps:
        problems += [Problem(where="run.steps", what=Message("config.target_reached", step=saved))]
    if saved is not None and not found.job.command and found.checkpoint.model_change == "refuse":
        problems += [
            Problem(where=item.key, what=Message("config.architecture_changed"))
            for item in changed
            if item.key in _OF_SIZE
        ]
    if problems:
        raise ConfigError(source, problems)
    return found, tuple(changed_settings(before, found.model_dump(mode="json")))


def expanded(config: RunConfig, overrides: Sequence[str], *, source: str) -> list[str]:
    """The overrides with `~` and variables expanded here: the supervisor has another environment.

    Raises:
        ConfigError: a variable is not set, or holds a credential.
    """
    value = config.model_dump(mode="json")
    for item in overrides:
        if _key(item) == "job.workdir":  # decides whether a new command is taken literally
            override(value, item)
    if isinstance(workdir := value["job"]["workdir"], str):
        config = config.model_copy(update={"job": config.job.model_copy(update={"workdir": workdir})})
    results = [expand_override(item, config) for item in overrides]
    results += [("", found) for item, _ in results if (found := _secret_problems(item, config.job))]
    if problems := as_problems([text for _, found in results for text in found]):
        raise ConfigError(source, problems)
    return [_portable(item, config.job) for item, _ in results]


def _secret_problems(item: str, job: Job) -> list[str]:
    """A secret can be left out of the stored settings only if it is in the command and a variable holds it."""
    if not job.inherit_environment:
        return []
    words = _words(item)
    secrets = conceal_words(words or [item], os.environ)[1]
    name, _, text = item.partition("=")
    assigned = name.startswith("job.environment.") and "$" not in text and is_secret(name.split(".")[2], text)
    if assigned or (secrets and not (words and set(secrets) <= set(os.environ))):
        return [located(_key(item), Message("launchers.secret_refused"))]
    return []


def _portable(item: str, job: Job) -> str:
    """The override with an absolute working directory, and without secrets."""
    if _key(item) == "job.workdir" and isinstance(path := _value(item), str) and path:
        return f"job.workdir={json.dumps(os.path.realpath(path), ensure_ascii=False)}"
    if words := _words(item):
        words = conceal_words(words, os.environ)[0] if job.inherit_environment else [*map(escape, words)]
        for name in concealed_names(" ".join([*job.command, *job.setup])):  # copied from the run's settings
            words = [word.replace(f"{{secret::{name}}}", f"{{secret:{name}}}") for word in words]
        return f"{_key(item)}={json.dumps(words, ensure_ascii=False)}"
    return item


def _key(item: str) -> str:
    return item.partition("=")[0].strip()


def _value(item: str) -> Any:
    try:
        return parse_override(item)[1]
    except ValueError:  # reported when it is applied
        return None


def _words(item: str) -> list[str]:
    value = _value(item) if _key(item) in {"job.command", "job.setup"} else None
    return value if isinstance(value, list) and all(isinstance(word, str) for word in value) else []


def _with_explicit_limits(monitor: Monitor, overrides: Sequence[str]) -> Monitor:
    """A hang limit that is set to its default value is explicit too, which the stored value would not show."""
    keys = {_key(item).removeprefix("monitor.") for item in overrides}
    if (
        keys & set(HANG_LIMITS)
        and "hang_grace_s" not in keys
        and monitor.hang_grace_s == "auto"
        and monitor.grace_s
    ):
        return monitor.model_copy(update={"hang_grace_s": 0.0})
    return monitor


def _relaunched(before: Job, after: Job, overrides: Sequence[str]) -> Job:
    """Choose the launch mode again if it was chosen automatically and what it depends on changes."""
    if "job.launch" in map(_key, overrides):
        return with_launch_mode(after)
    counts = ("nodes", "ranks_per_node")
    if after.script or all(
        getattr(before, key) == getattr(after, key) for key in (*counts, "command", "workdir")
    ):
        return after
    if before.launch == "once" and before.world_size == 1:  # also the default of `ciuic run`
        automatic = after.world_size > 1 or automatic_mode(before) == "once"
    else:
        automatic = before.launch in {"auto", automatic_mode(before)}
    return with_launch_mode(after.model_copy(update={"launch": "auto"})) if automatic else after


def anchored(
    overrides: Sequence[str], changes: Sequence[Setting], here: Path, *, workdir: str = ""
) -> list[str]:
    """The overrides that made these changes, for a supervisor that works in another directory.

    Files that a new command names are looked for `here`, then beside those of the command before. With a `workdir`
    the command stays as it is.
    """
    change = next((item for item in changes if item.key == "job.command"), None)
    if change is None or workdir:
        return list(overrides)
    bases = [here, *(Path(word).parent for word in change.before[1:] if word.startswith("/"))]
    command = anchored_command(change.after, bases)
    others = [item for item in overrides if item.partition("=")[0].strip() != "job.command"]
    return [*others, f"job.command={json.dumps(command, ensure_ascii=False)}"]


def changed_settings(before: Mapping[str, Any], after: Mapping[str, Any], at: str = "") -> list[Setting]:
    found: list[Setting] = []
    for key in sorted({*before, *after}):
        old, new = before.get(key), after.get(key)
        if isinstance(old, dict) and isinstance(new, dict):
            found += changed_settings(old, new, f"{at}{key}.")
        elif old != new:
            found.append(Setting(key=f"{at}{key}", before=old, after=new))
    return found
