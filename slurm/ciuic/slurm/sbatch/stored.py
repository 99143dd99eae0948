"""What a run keeps of its sbatch script, so that later attempts do not depend on the user's file."""

import contextlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from ciuic.formats.decoding import read_record
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.options import Option, values
from ciuic.system import files

VERSION = 1


@dataclass(frozen=True, kw_only=True)
class Submission:
    """How the script was submitted. Secrets in `options` are concealed.

    `derived`: the [job] settings that were read from the options; one that differs now was changed with `--set`.
    """

    options: tuple[Option, ...]
    other_directives: tuple[str, ...]
    derived: Mapping[str, Any]
    directory: str
    umask: int


def script_copy(run: RunDir) -> Path:
    """The script with its secrets concealed."""
    return run.path / "sbatch" / "script"


def store(run: RunDir, text: str, submission: Submission) -> None:
    script_copy(run).parent.mkdir(mode=0o700)
    files.replace_file(script_copy(run), header.encode(text))
    script_copy(run).chmod(0o700)
    record = {"version": VERSION, **asdict(submission)}
    files.replace_file(_record(run), json.dumps(record, indent=1).encode())


def read_submission(run: RunDir) -> Submission | None:
    """None for a run without a script.

    Raises:
        ValueError: the file is damaged (the message names it).
    """
    return read_record(Submission, _record(run))


def read_script(run: RunDir) -> str:
    return header.decode(script_copy(run).read_bytes())


def job_name(run: RunDir) -> str:
    """The name of the run's Slurm jobs: the script's own, otherwise the run id."""
    with contextlib.suppress(OSError, ValueError):
        if submission := read_submission(run):
            return values(submission.options).get("job-name", run.run_id)
    return run.run_id


def _record(run: RunDir) -> Path:
    return run.path / "sbatch" / "submission.json"
