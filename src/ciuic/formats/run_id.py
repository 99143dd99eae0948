"""Runs whose id was given with `--id`, and where a run's supervisor keeps its lock."""

import os
import re
from pathlib import Path

from ciuic.formats.layout import Root, RunDir

VALID_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
SIGTERM_MARKER = "sigterm"
"""A file in the directory of a run that saves on SIGTERM, and in the submission folder of an attempt that does so."""


def normalized(given: str) -> str:
    """The run id for a platform's job name."""
    return re.sub(r"[._]", "-", given.lower())


def command_record(run: RunDir) -> Path:
    return run.path / "command.json"


def has_id(run: RunDir) -> bool:
    return os.access(command_record(run), os.F_OK)


def own_supervisor_folder(run: RunDir) -> Path:
    return Root(path=run.path).supervisor(os.getuid()).path.parent


def has_own_supervisor(run: RunDir) -> bool:
    """Containers share a root, but neither their processes nor their code and secrets."""
    return os.access(own_supervisor_folder(run), os.F_OK)


def supervisor_root(run: RunDir) -> Root:
    """The directory whose supervisor manages this run: the run's own, or the root."""
    return Root(path=run.path if has_own_supervisor(run) else run.path.parent)
