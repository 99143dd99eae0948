"""Settings that have no effect on a run's kind of program."""

from collections.abc import Container, Iterator
from itertools import pairwise

from ciuic.config.run_config import RunConfig
from ciuic.config.sections.scope import ALL, Program, Scope, declared
from ciuic.messages import Message
from ciuic.system.errors import located

_STORED_DEFAULTS = {
    "without_resume": "restart",
    "long_records": "truncate",
    "cross_check": "alert",
}  # of earlier releases


def ineffective_warnings(config: RunConfig, among: Container[str] | None = None) -> list[str]:
    """At most one, for all settings or those `among` these. A section that has no effect at all is named once."""
    program, names = _program(config), []
    for section, key, _ in _ineffective(config):
        if among is None or f"{section}.{key}" in among:
            whole = among is None and not any(program in scope.programs for _, scope in scopes(section))
            names.append(f"[{section}]" if whole else f"{section}.{key}")
            if dict(scopes(section))[key].values:
                names[-1] += f' = "{getattr(getattr(config, section), key)}"'
    return [located(", ".join(dict.fromkeys(names)), Message(f"scope.{program}"))] if names else []


def without_dropped(config: RunConfig) -> RunConfig:
    """With the defaults in place of the ineffective settings that must not be stored."""
    for section, key, scope in list(_ineffective(config)):
        if scope.dropped:
            table = getattr(config, section)
            default = getattr(type(table)(), key)
            config = config.model_copy(update={section: table.model_copy(update={key: default})})
    return config


def scopes(section: str) -> Iterator[tuple[str, Scope]]:
    """The scope of each key of a section."""
    table = RunConfig.model_fields[section]
    for key, field in table.get_default(call_default_factory=True).__class__.model_fields.items():
        yield key, declared(field) or declared(table) or ALL


def _program(config: RunConfig) -> Program:
    if not config.job.command:
        return Program.TRAINER
    return Program.SBATCH if config.job.script else Program.COMMAND


def _ineffective(config: RunConfig) -> Iterator[tuple[str, str, Scope]]:
    """Values are compared with the defaults, since a stored run.toml lists every setting."""
    program, defaults = _program(config), RunConfig().model_dump()
    starts_trainer = ("-m", "ciuic.trainer") in pairwise(" ".join(config.job.command).split())
    for section, table in config.model_dump().items():
        for key, scope in scopes(section):
            usual = (defaults[section][key], _STORED_DEFAULTS.get(key))
            given = table[key] in scope.values if scope.values else table[key] not in usual
            read = starts_trainer and Program.TRAINER in scope.programs and not scope.dropped
            if given and program not in scope.programs and not read:
                yield section, key, scope
