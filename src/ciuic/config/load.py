"""Read a configuration and report everything that is wrong with it in one go."""

import difflib
import hashlib
import os
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args, get_origin

import tomli_w
from pydantic import BaseModel, ValidationError

from ciuic.config import hub
from ciuic.config.deepspeed_json.apply import translate
from ciuic.config.epochs import replace_length, with_epochs, with_evaluation
from ciuic.config.ineffective import ineffective_warnings, without_dropped
from ciuic.config.launchers import with_launch_mode
from ciuic.config.models.compatibility import data_problems
from ciuic.config.pretrained import shaped
from ciuic.config.recipe.expansion import expand, script_start
from ciuic.config.recipe.overrides import parse_override
from ciuic.config.recipe.ratios import ratio_of, share_of_run, warmup_ratio, with_warmup
from ciuic.config.recipe.synonyms import SETTING_FOR
from ciuic.config.recipe.text import LimitError, check_limits, file_problem, parse_toml, read_text
from ciuic.config.recipe.values import SLURM_ADVICE, coerce, type_at
from ciuic.config.run_config import BETWEEN, RunConfig
from ciuic.config.sections.data import in_storage
from ciuic.config.sections.job import Job
from ciuic.messages import Message, join, localize
from ciuic.system.errors import located, required, split_location, within
from ciuic.system.masking import MASK, mask

_RATIOS = {
    ("schedule", "warmup"): "warmup",
    ("schedule", "length"): "length",
}
_EXAMPLE_LENGTHS = {"steps": 1000, "tokens": 10**9}


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One thing that is wrong: where (`batch.micro_batch`), what, and what would be right."""

    where: str
    what: str

    def __str__(self) -> str:
        return located(self.where, self.what)


class ConfigError(ValueError):
    """The configuration cannot be used. `problems` lists everything that was found."""

    def __init__(self, source: str, problems: Sequence[Problem]) -> None:
        self.source = source
        self.problems = tuple(problems)
        lines = join(
            (Message("config.problem", where=item.where, what=item.what) for item in problems), "lines"
        )
        super().__init__(Message("config.problems", source=source, count=len(problems), lines=lines))

    def told(self, to: str = "") -> str:
        """All problems in the language `to`, by default that of the command that runs here."""
        return localize(str(self), to)


def as_problems(messages: Iterable[str]) -> list[Problem]:
    """Problems from messages that `located` has tied to a setting."""
    return [Problem(where=where, what=what) for where, what in map(split_location, messages)]


def load(
    path: Path,
    overrides: Sequence[str] = (),
    *,
    only: frozenset[str] = frozenset(),
    warn: Callable[[Problem], None] | None = None,
) -> RunConfig:
    """The configuration in this file, with `a.b=value` overrides (values in TOML syntax, bare words are strings).

    `only` names the sections that the caller is going to read: problems of others are passed over, and a section
    that is wrong in itself has its defaults then. Empty: all. `warn` is called for settings, also of the DeepSpeed
    JSON, that have no effect or are replaced.

    Raises:
        ConfigError: with every problem found.
    """
    try:
        value = parse_toml(read_text(path))
    except (OSError, ValueError) as error:
        raise ConfigError(str(path), [Problem(where="file", what=file_problem(path, error))]) from error
    problems = [problem for item in overrides if (problem := override(value, item))]
    if problems:
        raise ConfigError(str(path), problems)
    return parse(value, source=str(path), bases=(path.resolve().parent, Path.cwd()), only=only, warn=warn)


def override(value: dict[str, Any], item: str) -> Problem | None:
    """Put `section.key=value` into the mapping; returns what is wrong with it."""
    where = f"--set {item:.200}"
    try:
        names, new = parse_override(item)
    except ValueError as error:
        return Problem(where=where, what=str(error))
    table = value
    for name in names[:-1]:
        inner = table.setdefault(name, {})
        if isinstance(inner, list) and type_at(RunConfig, names):  # a table may stand for a list of one
            if len(inner) > 1:
                return Problem(where=where, what=Message("config.several_tables", name=name, key=names[-1]))
            table[name] = inner or [{}]
            inner = table[name][0]
        if not isinstance(inner, dict):
            return Problem(where=where, what=Message("config.not_table", name=name))
        table = inner
    table[names[-1]] = new
    if names[:-1] == ["run"]:
        replace_length(table, names[-1])
    return None


def parse(
    value: Mapping[str, Any],
    *,
    source: str,
    bases: Sequence[Path],
    only: frozenset[str] = frozenset(),
    warn: Callable[[Problem], None] | None = None,
) -> RunConfig:
    """The configuration in this mapping; `bases` are the directories in which a relative path is looked for.

    `only` and `warn` as in `load`.

    Raises:
        ConfigError: with every problem found: in each section, between sections, and in what they refer to.
    """
    try:
        check_limits(value)
    except LimitError as error:
        raise ConfigError(source, [Problem(where="file", what=str(error))]) from error
    config, problems, broken = _validated(_with_whole_warmup(value, bases, only), bases)
    unused = [] if only else ineffective_warnings(config)
    translation = translate(_anchored(config if "job" in broken else without_dropped(config), bases))
    config, found = translation.config, translation.problems
    if not config.job.command:
        config, more = _for_trainer(config)
        found = [*found, *more]
    if not broken & {"run", "data", "batch", "job"} and (not only or "run" in only):
        config, more = with_epochs(config)
        config, found = config if config.job.command else with_evaluation(config), found + more
    problems += as_problems(found)
    problems += contradictions(config, broken)
    if not (problems or only or config.job.command):
        found = data_problems(config.model, config.data, config.batch.sequence_length)
        problems = as_problems(found)
    if only:
        problems = [
            item for item in problems if f"{item.where}.".startswith(tuple(f"{name}." for name in only))
        ]
    if problems:
        raise ConfigError(source, problems)
    if warn:
        for problem in as_problems([*unused, *translation.warnings, *_relative_arguments(config.job, bases)]):
            warn(problem)
    return config


def _with_whole_warmup(
    value: Mapping[str, Any], bases: Sequence[Path], only: frozenset[str]
) -> Mapping[str, Any]:
    """The recipe without a ratio as its warm-up. The length of the run can depend on the JSON and on the data."""
    if (ratio := warmup_ratio(value)) is None:
        return value
    config, _, broken = _validated(with_warmup(value, 0), bases)
    config = translate(_anchored(config, bases)).config
    if not broken and (not only or only & {"run", "schedule"}):
        config, _ = with_epochs(config)
    return with_warmup(value, share_of_run(config, ratio))


def _validated(
    value: Mapping[str, Any], bases: Sequence[Path]
) -> tuple[RunConfig, list[Problem], frozenset[str]]:
    """The sections that are valid by themselves, the problems of the others, and their names."""
    value, unexpanded = expand(coerce(value, RunConfig), bases)
    problems = as_problems(unexpanded)
    broken = frozenset(problem.where.partition(".")[0] for problem in problems)
    try:
        RunConfig.model_validate(value)
    except ValidationError as error:
        problems += [problem_of(item, value) for item in error.errors(include_url=False)]
        broken |= {str(item["loc"][0]) for item in error.errors(include_url=False) if item["loc"]}
    return _sound_part(value, broken), problems, broken


def _sound_part(value: Mapping[str, Any], broken: frozenset[str]) -> RunConfig:
    """The sections that are right in themselves, so that contradictions can be told in the same go."""
    return RunConfig.model_validate(
        {
            name: section
            for name, section in value.items()
            if name not in broken and name in RunConfig.model_fields
        }
    )


def _anchored(config: RunConfig, bases: Sequence[Path]) -> RunConfig:
    """Paths made absolute: the run may be resumed from anywhere, without the recipe's folder."""
    corpora = [c.model_copy(update={"path": _anchor(c.path, bases)}) for c in config.data.corpora]
    data = config.data.model_copy(update={"path": _anchor(config.data.path, bases), "corpora": corpora})
    deepspeed = config.deepspeed.model_copy(update={"config": _anchor(config.deepspeed.config, bases)})
    named = {key: text for key in ("init_from", "hf_config") if (text := getattr(config.model, key))}
    places = {key: _anchor(text, bases) for key, text in named.items() if not hub.is_name(text, bases)}
    model = config.model.model_copy(update=places)
    job = with_launch_mode(_anchored_job(config.job, bases))
    return config.model_copy(update={"data": data, "deepspeed": deepspeed, "model": model, "job": job})


def _anchored_job(job: Job, bases: Sequence[Path]) -> Job:
    # For pyxis a name without such a file is an image in a registry.
    exists = os.path.exists if job.container == "apptainer" else os.path.isfile
    if job.image and exists(image := _anchor(job.image, bases)):
        job = job.model_copy(update={"image": image})
    if job.workdir:
        return job.model_copy(update={"workdir": _anchor(job.workdir, bases[:1])})
    return job.model_copy(update={"command": anchored_command(job.command, bases)})


def _relative_arguments(job: Job, bases: Sequence[Path]) -> list[str]:
    """Warnings for the paths that `anchored_command` leaves as they are: directories, and values after `=`."""
    words = [] if job.workdir else job.command[1 : script_start(job.command)]
    paths = [word.rpartition("=")[2] for word in words]
    return [
        located("job.command", Message("launchers.relative_argument", path=path))
        for path in dict.fromkeys(paths)
        if {"/", "."} & set(path.strip("."))
        and not path.startswith("/")
        and any(map(os.path.exists, (base / path for base in bases)))
    ]


def anchored_command(command: Sequence[str], bases: Sequence[Path]) -> list[str]:
    """Files that the command names, found as other paths are: workers start in the run's directory.

    A program without a slash is looked for in PATH, as a shell does. Links are not followed: a venv's `python` is
    one, and what it points to has none of the venv's packages.
    """
    found = []
    for number, word in enumerate(command):
        places = [str(base.absolute() / word) for base in bases if "/" in word or number]
        # Not Path.is_file, which raises at an argument that is too long for a file's name.
        found.append(next(filter(os.path.isfile, places), word))
    return found


def _anchor(path: str, bases: Sequence[Path]) -> str:
    if not path or Path(path).is_absolute() or in_storage(path):
        return path
    tried = [(base / path).resolve() for base in bases]
    return str(next(filter(os.path.exists, tried), tried[0] if tried else path))


def _for_trainer(config: RunConfig) -> tuple[RunConfig, list[str]]:
    """With the model's shape and the defaults that depend on other sections, and what is wrong with the model."""
    model, problems = shaped(config.model)
    derived: dict[str, Any] = {"model": model}
    if model.init_from and "layerwise" not in config.schedule.model_fields_set:
        derived["schedule"] = config.schedule.model_copy(update={"layerwise": False})
    if config.job.gpus_per_node:
        derived["profile"] = config.profile.for_gpus()
    return config.model_copy(update=derived), problems


def contradictions(config: RunConfig, broken: frozenset[str]) -> list[Problem]:
    """Problems between keys and between sections, those aside that are `broken` in themselves."""
    found: list[Problem] = []
    for name in RunConfig.model_fields:
        if name not in broken:
            found += as_problems(within(name, text) for text in getattr(config, name).contradictions())
    for needs, check in BETWEEN:
        if not needs & broken:
            found += as_problems(check(config))
    return found


def problem_of(item: Any, value: Any) -> Problem:
    """One error of pydantic in our words; `value` is the mapping that it is about."""
    where = ".".join(_as_written(item["loc"], value)) or "file"
    advice = _ratio_advice(item, value)
    if item["type"] == "extra_forbidden":
        return Problem(where=where, what=join([required(item), advice or _did_you_mean(item["loc"])]))
    shown = _without_secrets(item["input"], item["loc"])
    shown = shown if len(shown) <= 80 else shown[:77] + "..."
    if isinstance(item["input"], str) and (code := SLURM_ADVICE.get(tuple(item["loc"][:2]))):
        advice = Message(code)
    return Problem(
        where=where, what=Message("config.invalid_value", value=shown, why=advice or required(item))
    )


def _without_secrets(value: object, location: Sequence[str | int]) -> str:
    """A rejected value for an error message. Where a variable's name or an address belongs, people paste keys."""
    keys = [str(part) for part in location]
    if any(key.endswith("_env") for key in keys) or ("alerts" in keys and "/" in repr(value)):
        return repr(MASK)
    return mask(repr(value))


def _ratio_advice(item: Any, recipe: Any) -> str:
    """How to write a part of the schedule that was given as a ratio, as other trainers allow."""
    key = _RATIOS.get(tuple(item["loc"]))
    if key is None or (ratio := ratio_of(item["input"])) is None:
        return ""
    unit = "tokens" if recipe["schedule"].get("unit") == "tokens" else "steps"
    total = run.get(unit) if isinstance(run := recipe.get("run"), Mapping) else None
    total = total if type(total) is int and total > 0 else _EXAMPLE_LENGTHS[unit]
    return Message(
        f"config.whole_{unit}", key=key, ratio=ratio, total=total, result=max(1, round(ratio * total))
    )


def _as_written(location: Sequence[str | int], value: Any) -> list[str]:
    """The place in the user's words: a table that stands for a list of one has no number."""
    found = []
    for part in location:
        if isinstance(part, int) and isinstance(value, Mapping):
            continue
        found.append(str(part))
        try:
            value = value[part]
        except (LookupError, TypeError):
            value = None
    return found


def _did_you_mean(location: Sequence[str | int]) -> str:
    if setting := SETTING_FOR.get(str(location[-1])):
        return Message("config.did_you_mean", key=setting)
    if str(location[-1]).lower().removeprefix("use_").startswith(("lora", "qlora", "peft")):
        return Message("config.no_lora")
    known = _keys_at([part for part in location[:-1] if isinstance(part, str)])
    close = difflib.get_close_matches(str(location[-1]), known, n=1)
    if close:
        return Message("config.did_you_mean", key=close[0])
    return Message("config.valid_keys", keys=", ".join(known)) if known else ""


def _keys_at(parents: Sequence[str]) -> list[str]:
    kind = type_at(RunConfig, parents)
    kind = get_args(kind)[0] if get_origin(kind) is list else kind
    return sorted(kind.model_fields) if isinstance(kind, type) and issubclass(kind, BaseModel) else []


def dump(config: RunConfig) -> str:
    """The resolved configuration with every default, as TOML."""
    return tomli_w.dumps(config.model_dump(mode="json"))


def digest(text: str) -> str:
    """What a configuration is told apart by, of its `dump`."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _known_part(value: dict[str, Any]) -> RunConfig:
    try:
        return RunConfig.model_validate(value)
    except ValidationError as error:
        errors = error.errors(include_url=False)
        if any(item["type"] != "extra_forbidden" for item in errors):
            raise
        keys = [".".join(_as_written(item["loc"], value)) for item in errors]
        for item in errors:
            _drop(value, item["loc"])
        return RunConfig.model_validate(value).passing_over(keys)


def _drop(value: Any, location: Sequence[str | int]) -> None:
    """Take out the key at this place, where a table may stand for a list of one."""
    *parents, last = location
    for part in parents:
        value = value if isinstance(part, int) and isinstance(value, Mapping) else value[part]
    del value[last]


def read_resolved(path: Path) -> RunConfig:
    """run.toml of a run directory. Trusted to be sound (we wrote it), so the data is not looked for.

    Keys that this version does not know stand in `passed_over`: the version that wrote the file had them, and after
    an upgrade its runs must stay in care.

    Raises:
        ConfigError: it is not there, or has a value that this version does not allow.
    """
    try:
        value = tomllib.loads(path.read_text(encoding="utf-8"))
        if isinstance(job := value.setdefault("job", {}), dict):
            job.setdefault("expand_variables", False)  # the version that wrote it took `$NAME` literally
        if isinstance(checkpoint := value.setdefault("checkpoint", {}), dict):
            checkpoint.setdefault("without_resume", "restart")  # the version that wrote it always did
        if isinstance(monitor := value.get("monitor"), dict):
            monitor.setdefault(
                "hang_grace_s", "auto"
            )  # its hang limits are listed whether they were set or not
        return _known_part(value)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(str(path), [Problem(where="file", what=file_problem(path, error))]) from error
    except ValidationError as error:
        raise ConfigError(
            str(path), [problem_of(item, value) for item in error.errors(include_url=False)]
        ) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            str(path), [Problem(where="file", what=Message("config.not_toml", why=error))]
        ) from error
