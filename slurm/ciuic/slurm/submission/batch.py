"""Submits a `once` job with sbatch itself: submitit would start the agents in a step that blocks the command's own."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.sbatch import header, spares
from ciuic.slurm.sbatch.options import Option, values
from ciuic.slurm.sbatch.request import Attempt, batch_script, command_options, script_options
from ciuic.slurm.sbatch.stored import read_script, read_submission
from ciuic.slurm.submission.environment import placeholders
from ciuic.slurm.submission.request import Request
from ciuic.system import files
from ciuic.system.installation import module_command
from ciuic.system.secrets import reveal

_JOB_ID = re.compile(r"^(\d+)(?:;\S+)?$", re.MULTILINE)
_OF_SUBMITTER = frozenset({"PYTHONSAFEPATH", "SUBMITIT_PREEMPT_SIGNAL"})


class BatchSubmission:
    """One attempt. Runs in the submitter process, whose environment the job inherits."""

    def __init__(self, run: RunDir, job: Job, request: Request, attempt: int) -> None:
        self._run, self._job, self._request, self._attempt = run, job, request, attempt
        self._stored = read_submission(run)
        started = any(run.attempt(number).claim.exists() for number in range(1, attempt))
        this = Attempt(tag=request.tag, continues=started, exclude=request.exclude)
        if self._stored is not None:
            self._options = script_options(self._stored, job, this)
        else:
            self._options = command_options(
                job,
                this,
                name=request.name,
                output=f"{request.folder}/%j_0_log.out",
                directory=job.workdir or request.chdir,
                export="ALL",
            )
        self._variables: dict[str, str] = {}
        text = read_script(run) if self._stored else " ".join(job.command)
        if request.spares and not spares.obstacle(values(self._options), text):
            self._options, self._variables = spares.with_spares(self._options, request.spares)

    def script(self, fill: Callable[[str], str] = lambda text: text) -> str:
        """The batch script; `fill` replaces the placeholders of secrets."""
        options = [Option(item.name, item.value and fill(item.value)) for item in self._options]
        variables = self._variables | {
            name: fill(f"{{secret:{name}}}") for name in placeholders(self._run, self._job)
        }
        if paths := _own_python_path():
            variables["PYTHONPATH"] = paths
        if "PYTHONUSERBASE" in os.environ:
            variables["PYTHONUSERBASE"] = os.environ["PYTHONUSERBASE"]
        others = self._stored.other_directives if self._stored else ()
        agent = module_command("ciuic.agent", self._run.path, self._attempt)
        return batch_script([*options, *others], agent, self._request.folder, variables)

    def submit(self) -> dict[str, str]:
        """The submitter's answer. The script goes through a pipe, since it may hold secrets."""
        environment = {name: value for name, value in os.environ.items() if name not in _OF_SUBMITTER}
        directory = self._stored.directory if self._stored else self._job.workdir
        # On the command line, accounting keeps the tag even where it keeps no comments.
        comment = reveal(values(self._options)["comment"], environment)
        try:
            files.replace_file(Path(self._request.folder, "job.sbatch"), header.encode(self.script()))
            done = subprocess.run(
                ["sbatch", "--parsable", f"--comment={comment}"],
                input=header.encode(self.script(lambda text: reveal(text, environment))),
                capture_output=True,
                cwd=directory if os.path.isdir(directory) else None,  # noqa: PTH112 - "" is no directory
                umask=self._stored.umask if self._stored else -1,
                env=self._request.environment(environment),
                check=False,
            )
        except FileNotFoundError:
            return {"error": 'Could not detect "srun": Slurm\'s commands are not on PATH'}
        except OSError as error:
            return {"error": str(error)}
        if found := _JOB_ID.findall(done.stdout.decode(errors="replace")):
            return {"job_id": found[-1]}
        said = done.stderr.decode(errors="replace").strip()
        return {
            "error": said if done.returncode and said else f"Could not make sense of sbatch output {said}"
        }


def _own_python_path() -> str:
    """The entries of PYTHONPATH that ciuic itself needs, where its dependencies are installed in such a folder."""
    needed = {Path(sys.modules[name].__file__ or "").parents[1] for name in ("pydantic", "tomli_w")}
    entries = os.environ.get("PYTHONPATH", "").split(":")
    if not any(Path(entry) in needed for entry in entries):
        return ""
    loaded = [getattr(module, "__file__", None) or "" for module in list(sys.modules.values())]
    return ":".join(
        entry for entry in entries if entry and any(path.startswith(f"{Path(entry)}/") for path in loaded)
    )
