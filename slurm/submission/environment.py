"""The submitter's environment, stored so that every attempt of a run with `job.inherit_environment` gets it.

Secrets are stored by name only. Each attempt takes their values from the process that submits it.
"""

import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from contract import _nfs, files
from contract._executors import executor_of
from contract.config import RunConfig
from contract.config.sections.job import Job
from contract.layout import RunDir
from contract.secrets import concealed_names, secret_variables

VERSION = 1
# These describe the login session, the shell, make, a service or ciuic itself, and would be wrong in the job.
_SESSION = re.compile(
    r"_|PWD|OLDPWD|SHLVL|HOSTNAME|DISPLAY|WAYLAND_DISPLAY|XAUTHORITY|TMUX|TMUX_PANE|STY|WINDOW|GPG_TTY"
    r"|(?:SSH|XDG_SESSION|DBUS|VSCODE|SUBMITIT|CIUIC|WATCHDOG|LISTEN)_.*|XDG_RUNTIME_DIR|PYTHONSAFEPATH"
    r"|MAKEFLAGS|MAKELEVEL|MAKEOVERRIDES|MFLAGS|MAKE_TERM(?:OUT|ERR)"
    r"|NOTIFY_SOCKET|INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID|CREDENTIALS_DIRECTORY"
)
_ENCLOSING_JOB = re.compile(r"(?!SLURM_CONF$)(?:SLURMD?|SRUN|PMIX?)_.*|ENVIRONMENT")
_ENCLOSING_NODE = re.compile(r"(?:CUDA|ROCR)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|TMPDIR")


@dataclass(frozen=True, kw_only=True)
class Inherited:
    """Variables with their values, and the names of the secret ones."""

    variables: Mapping[str, str]
    secrets: tuple[str, ...]

    def complete(self, environment: Mapping[str, str]) -> dict[str, str]:
        """The variables, and those of the secrets that this environment has."""
        return {**self.variables, **{name: environment[name] for name in self.secrets if name in environment}}


def select(config: RunConfig, environment: Mapping[str, str]) -> Inherited:
    """What a run inherits from this environment."""
    job = config.job
    dropped = [_SESSION]
    if "SLURM_JOB_ID" in environment:
        dropped += [_ENCLOSING_JOB, _ENCLOSING_NODE] if executor_of(job).scheduler else [_ENCLOSING_JOB]
    secret = {*secret_variables(environment), *job.export}
    passed = {
        name: value
        for name, value in environment.items()
        if name not in config.alerts.secrets and not any(pattern.fullmatch(name) for pattern in dropped)
    }
    return Inherited(
        variables={name: value for name, value in passed.items() if name not in secret},
        secrets=tuple(sorted(secret & set(passed))),
    )


def store(run: RunDir, config: RunConfig, environment: Mapping[str, str]) -> None:
    """Write the file into a run directory that is still being created. Only its owner can read it."""
    inherited = select(config, environment)
    value = {"version": VERSION, "variables": inherited.variables, "secrets": inherited.secrets}
    descriptor = _nfs.open_shared(_path(run), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        json.dump(value, file, indent=1, sort_keys=True)  # escaped, because a value need not be valid UTF-8
        file.flush()
        os.fsync(descriptor)


def read(run: RunDir) -> Inherited | None:
    """None for a run that inherits nothing.

    Raises:
        ValueError: the file is damaged (the message names it).
    """
    value = files.read_json(_path(run))
    if value is None:
        return None
    try:
        return Inherited(variables=dict(value["variables"]), secrets=tuple(value["secrets"]))
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{_path(run)}: not a stored environment") from error


def for_attempt(run: RunDir, job: Job, environment: Mapping[str, str]) -> Mapping[str, str]:
    """The environment from which an attempt is submitted by a process that has `environment`."""
    inherited = read(run) if job.inherit_environment else None
    if inherited is None:
        return environment
    later = [*job.export, *concealed_names(" ".join([*job.command, *job.setup]))]  # also from `resume --set`
    return {name: environment[name] for name in later if name in environment} | inherited.complete(
        environment
    )


def on_node(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """A node agent's environment, without the changes that the submission made to the inherited one."""
    found = dict(environment)
    inherited = read(run) if job.inherit_environment else None
    if inherited is None:
        return found
    if executor_of(job).one_machine and not job.gpus_per_node:
        found.pop("CUDA_VISIBLE_DEVICES", None)  # submitit's local executor has emptied it
    if job.workdir:
        found["PWD"] = job.workdir
    # Input variables of sbatch and srun were withheld from the submission, but the command's own calls need them.
    withheld = ("SLURM_", "SBATCH_", "SQUEUE_", "SRUN_", *(["CUDA_"] if executor_of(job).one_machine else []))
    return {name: value for name, value in inherited.variables.items() if name.startswith(withheld)} | found


def missing_secrets(run: RunDir, environment: Mapping[str, str]) -> list[str]:
    """The secrets that the run was submitted with and this attempt lacks."""
    inherited = read(run)
    if inherited is None:
        return []
    needed = {*inherited.secrets, *concealed_names((files.read_bytes(run.config) or b"").decode())}
    return sorted(needed - set(environment))


def _path(run: RunDir) -> Path:
    return run.path / "environment.json"
