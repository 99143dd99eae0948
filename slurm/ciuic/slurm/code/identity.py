"""Which files are a run's code, and which of them were edited since they ran."""

import contextlib
import json
import os
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.slurm.code.discovery import Discovery
from ciuic.slurm.code.fingerprint import MAX_FILES, Fingerprints, hash_of
from ciuic.slurm.sbatch.stored import script_copy
from ciuic.system import files
from ciuic.system.installation import trainer_sources
from ciuic_hook.shared.sources import READ, RUN, WRITTEN


class Code:
    """Detects edits to code. `hashes`: by path, the files that the job names or imports but does not write."""

    def __init__(self) -> None:
        self.hashes: dict[str, str] = {}
        self._written: set[str] = set()  # real paths, like `_loaded` and `_run`
        self._loaded: set[str] = set()
        self._run: set[str] = set()
        self._followed = 0
        self._real = cache(os.path.realpath)

    def compare(self, stored: Mapping[str, str], named: Mapping[str, str]) -> list[str]:
        """The edited files. A missing one is not: a job may copy its code to a node's own disk."""
        every = {**named, **self.hashes, **stored}
        self.hashes = {path: value for path, value in every.items() if self._real(path) not in self._written}
        now = {path: named.get(path) or hash_of(path) for path in self.hashes}
        return sorted(path for path, value in now.items() if value and value != self.hashes[path])

    def begin(self) -> None:
        """A new log begins."""
        self._loaded, self._followed = set(), 0

    def follow(self, log: Sequence[str]) -> None:
        """A file counts as it is when a start first loads it: a shell may have generated it until then."""
        for entry in log[self._followed :]:
            self._followed += 1
            how, path, real = entry[0], entry[1:], self._real(entry[1:])
            if how == WRITTEN and real not in self._run:  # otherwise the program edits its own source
                self._written.add(real)
                for name in self._names(real):
                    del self.hashes[name]
            elif how in {RUN, READ} and real not in self._written:
                names = self._names(real)
                new = how == RUN and not names and len(self.hashes) < MAX_FILES
                if (new or (names and real not in self._loaded)) and (value := hash_of(path)):
                    self.hashes |= dict.fromkeys(names or [path], value)
                    self._loaded.add(real)
                self._run |= {real} if how == RUN else set()

    def _names(self, real: str) -> list[str]:
        """The recorded paths of this file. They keep their links, which may come to point elsewhere."""
        return [path for path in self.hashes if self._real(path) == real]


def record_image(run: RunDir, attempt: int, job: Job) -> None:
    """At submission, because an agent in the container may not see the image's file."""
    if image := _image_now(job):
        with contextlib.suppress(OSError):
            files.replace_file(run.attempt(attempt).image, json.dumps(image).encode())


def image_of(run: RunDir, attempt: int, job: Job) -> dict[str, str]:
    """The path and hash of the attempt's image file, if it has one."""
    with contextlib.suppress(OSError, ValueError):
        return _image_now(job) or files.read_json(run.attempt(attempt).image) or {}
    return {}


def _image_now(job: Job) -> dict[str, str]:
    value = job.image and hash_of(job.image)
    return {job.image: value} if value else {}


def trainer_files() -> dict[str, str]:
    """The built-in trainer: the source that it can import from this installation."""
    return {str(path): hash_of(str(path)) for path in trainer_sources().values()}


def named_files(run: RunDir, job: Job, environment: Mapping[str, str]) -> dict[str, str]:
    """Of a custom command or sbatch script, as this node sees it."""
    found, stored = Fingerprints(), bool(job.script) and job.script not in job.command
    command = [*(["bash", str(script_copy(run))] if stored else []), *job.command]
    Discovery(found, Path(job.workdir or run.path), environment).follow(command, job.setup)
    return {str(path): value for path, value in found.files.items()}
