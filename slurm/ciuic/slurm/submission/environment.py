"""The submitter's environment, stored so that every attempt of a run gets it.

Secrets are withheld: the file has their names and digests. Each attempt takes them from the process that submits it.
"""

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from functools import lru_cache
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.concealed import recover_secrets
from ciuic.slurm.sbatch.stored import read_script, read_submission
from ciuic.system import files
from ciuic.system.secrets import concealed_names, secret_variables

VERSION = 1
# These describe ciuic's own process, or the service that it runs as.
_OURS = re.compile(
    r"_|(?:SUBMITIT|CIUIC)_.*|PYTHONSAFEPATH|WATCHDOG_(?:PID|USEC)|LISTEN_(?:PID|FDS|FDNAMES)"
    r"|NOTIFY_SOCKET|INVOCATION_ID|JOURNAL_STREAM|SYSTEMD_EXEC_PID"
)
# These describe the login session, and would be wrong on another machine.
_SESSION = re.compile(
    r"HOSTNAME|DISPLAY|WAYLAND_DISPLAY|XAUTHORITY|TMUX|TMUX_PANE|STY|GPG_TTY|XDG_RUNTIME_DIR|CREDENTIALS_DIRECTORY"
    r"|SSH_(?:AUTH_SOCK|AGENT_PID|CLIENT|CONNECTION|TTY)|(?:XDG_SESSION|DBUS|VSCODE)_.*|STARSHIP_SESSION_KEY"
)
_ENCLOSING_JOB = re.compile(
    r"(?!SLURM_CONF$)(?:SLURMD?|SRUN|PMIX?)_.*"
    r"|(?:CUDA|ROCR)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|TMPDIR"
)
_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")  # of a recipe: see `ciuic.slurm.search_paths`


@dataclass(frozen=True, kw_only=True)
class Inherited:
    """Variables with their values, and the names of the withheld ones. `whole`: the job gets no others."""

    variables: Mapping[str, str]
    secrets: tuple[str, ...]
    whole: bool = True
    umask: int | None = None
    salt: str = ""
    digests: Mapping[str, str] = field(default_factory=dict)

    def matches(self, name: str, value: str) -> bool:
        """Any value does where no digest is stored."""
        return name not in self.digests or self.digests[name] == _digest(self.salt + name, value)

    def expecting(self, values: Mapping[str, str]) -> "Inherited":
        """With these as withheld variables. An empty one is no secret, so no process needs to have it."""
        salt, empty = self.salt or os.urandom(16).hex(), {name: "" for name in values if not values[name]}
        digests = {**self.digests, **{name: _digest(salt + name, value) for name, value in values.items()}}
        return replace(
            self,
            variables={name: value for name, value in self.variables.items() if name not in values} | empty,
            secrets=tuple(sorted({*self.secrets, *values} - set(empty))),
            salt=salt,
            digests={name: digest for name, digest in digests.items() if name not in empty},
        )


def select(config: RunConfig, environment: Mapping[str, str]) -> Inherited:
    """What a run inherits from this environment."""
    job, scheduler = config.job, executor_of(config.job).scheduler
    dropped = [_OURS, _SESSION] if scheduler else [_OURS]
    dropped += [_ENCLOSING_JOB] if scheduler and "SLURM_JOB_ID" in environment else []
    passed = {
        name: value
        for name, value in environment.items()
        if name not in config.alerts.secrets
        and (name in job.inherited or not any(pattern.fullmatch(name) for pattern in dropped))
    }
    if not (whole := job.inherit_environment or (bool(job.command) and not scheduler)):
        passed = {
            name: passed[name] for name in job.inherited if name in passed and name not in _SEARCH_PATHS
        }
    secret = {*secret_variables(environment), *job.export} & set(passed)
    return Inherited(
        variables={name: value for name, value in passed.items() if name not in secret},
        # A login session's own secret is of no use later, and no supervisor has it.
        secrets=tuple(sorted(name for name in secret if name in job.export or not _SESSION.fullmatch(name))),
        whole=whole,
    )


def store(run: RunDir, config: RunConfig, environment: Mapping[str, str]) -> None:
    """Fill a run directory that is still being created."""
    inherited = select(config, environment)
    os.umask(umask := os.umask(0o077))
    write(run, replace(inherited, umask=umask).expecting({n: environment[n] for n in inherited.secrets}))


def write(run: RunDir, inherited: Inherited) -> None:
    # In ASCII, because a value need not be valid UTF-8.
    text = json.dumps({"version": VERSION, **asdict(inherited)}, indent=1, sort_keys=True)
    files.replace_file(_path(run), text.encode(), mode=0o600)


def read(run: RunDir) -> Inherited:
    """Raises ValueError if the file is damaged (the message names it)."""
    value = files.read_json(_path(run))
    if value is None:
        return Inherited(variables={}, secrets=(), whole=False)
    try:
        known = {item.name: value[item.name] for item in fields(Inherited) if item.name in value}
        known.update(variables=dict(value["variables"]), secrets=tuple(value["secrets"]))
        return Inherited(**known)
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{_path(run)}: not a stored environment") from error


def placeholders(run: RunDir, job: Job) -> list[str]:
    """The variables that hold what is concealed in the command, the setup lines and the sbatch script."""
    submission = read_submission(run)
    script = [read_script(run), *map(str, submission.options)] if submission else []
    return concealed_names(" ".join([*job.command, *job.setup, *script]))


def available(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """This environment, and the secrets of the sbatch script while the user's file still has them."""
    inherited, found = read(run), {}
    with contextlib.suppress(OSError):
        if job.script:
            found = recover_secrets(read_script(run), header.decode(Path(job.script).read_bytes()))
    return {
        **found,
        **environment,
        **{name: found[name] for name in found if inherited.matches(name, found[name])},
    }


def for_attempt(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """The environment from which an attempt is submitted by a process that has `environment`."""
    inherited, found = read(run), available(run, job, environment)
    taken = {*inherited.secrets, *job.export, *placeholders(run, job)} if inherited.whole else found
    return {name: found[name] for name in taken if name in found} | dict(inherited.variables)


def on_node(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """A node agent's environment, without the changes that the submission made to the inherited one."""
    found, inherited = dict(environment), read(run)
    if not (job.inherit_environment and inherited.whole):
        return found
    if executor_of(job).one_machine and not job.gpus_per_node:
        found.pop("CUDA_VISIBLE_DEVICES", None)  # submitit's local executor has emptied it
    if found.get("LC_CTYPE") == "C.UTF-8" and not job.image:  # see `undo_locale_coercion`
        del found["LC_CTYPE"]
    if job.workdir:
        own = inherited.variables.get("PWD", job.workdir)
        found["PWD"] = own if os.path.realpath(own) == job.workdir else job.workdir
    # Input variables of sbatch and srun were kept from the submission, but the command's own calls need them.
    restored = (
        "SLURM_",
        "SBATCH_",
        "SQUEUE_",
        "SRUN_",
        "LC_CTYPE",
        *["CUDA_"] * executor_of(job).one_machine,
    )
    return {name: value for name, value in inherited.variables.items() if name.startswith(restored)} | found


def undo_locale_coercion() -> None:
    """Python sets LC_CTYPE when it starts in the C locale, which changes how other programs read text."""
    with contextlib.suppress(OSError):
        if os.environ.get("LC_CTYPE") == "C.UTF-8":
            given = re.search(rb"(?:^|\0)LC_CTYPE=([^\0]*)", Path("/proc/self/environ").read_bytes())
            del os.environ["LC_CTYPE"]
            os.environb.update({b"LC_CTYPE": given[1]} if given else {})


@lru_cache(maxsize=1024)
def _digest(salt: str, value: str) -> str:
    return hashlib.scrypt(os.fsencode(value), salt=os.fsencode(salt), n=2**14, r=8, p=1, dklen=32).hex()


def _path(run: RunDir) -> Path:
    return run.path / "environment.json"
