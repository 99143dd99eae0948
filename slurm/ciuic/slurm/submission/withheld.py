"""Whether a process has a run's withheld variables, and a person's new values for them."""

import os
from collections.abc import Sequence
from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.messages import Message, join
from ciuic.slurm.submission.environment import available, placeholders, read, select, write
from ciuic.system.secrets import concealed_names


def lacking(run: RunDir, job: Job) -> str:
    """Why no attempt may be submitted from this process; empty if one may."""
    inherited, found = read(run), available(run, job, os.environ)
    missing = _missing(run, job)
    others = (name for name in inherited.secrets if name in found and name not in missing)
    changed = [name for name in others if not inherited.matches(name, found[name])]
    parts = [
        missing and Message("run_command.variables_missing", names=", ".join(missing)),
        changed and Message("run_command.variables_changed", names=", ".join(changed), count=len(changed)),
    ]
    return (
        "" if executor_of(job).nodes_join else join([part for part in parts if part])
    )  # each node has its own


def require(run: RunDir, job: Job) -> None:
    """Raises ValueError if this process lacks one."""
    missing, needed = _missing(run, job), placeholders(run, job)
    if arguments := [name for name in missing if name in needed]:
        raise ValueError(Message("run_command.argument_required", names=", ".join(arguments)))
    if missing:
        empty = " ".join(f"{name}=" for name in missing)
        raise ValueError(Message("run_command.variables_required", names=", ".join(missing), empty=empty))


def accept(run: RunDir, config: RunConfig, settings: Sequence[str] = ()) -> None:
    """Later attempts need this process's values. `settings` have led to `config`, and may name further variables."""
    job, inherited = config.job, read(run)
    require(run, job)
    found, own = available(run, job, os.environ), select(config, os.environ)
    added = concealed_names(" ".join(settings))
    stored = {
        name: own.variables[name] for name in added if name in own.variables and name not in inherited.secrets
    }
    names = {*inherited.secrets, *{*added, *job.export} & set(own.secrets)}
    if names or stored:
        inherited = replace(inherited, variables={**inherited.variables, **stored})
        write(run, inherited.expecting({name: found[name] for name in names}))


def _missing(run: RunDir, job: Job) -> list[str]:
    """An empty value cannot stand for an argument."""
    inherited = read(run)
    found = available(run, job, os.environ) | dict(inherited.variables)
    unset = {name for name in inherited.secrets if name not in found}
    return sorted(unset | {name for name in placeholders(run, job) if not found.get(name)})
