"""Where a command may write under its job id, judged from its text and that of the files it names. Runs nothing."""

import contextlib
import os
import re
import stat
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path

from ciuic.slurm.sbatch.commands import command_lines

ID = "\x01"  # stands for the job id in an expanded word
_VARIABLE = re.compile(r"\$\{(\w+)(?::?-([^{}$]*))?\}|\$(\w+)|\$\([^()]*\)|\$\{[^{}]*\}|\{[^{}]*\}")
_READ_BY_PROGRAM = re.compile(r"""(?:environ|getenv|env:)(?:\.get)?[\[(]?['"]?SLURM_JOB_?ID""")
_USED = re.compile(r"""SLURM_JOB_?ID(?![\s"'})\]]*%)""")  # not for a remainder
_SETS_PORT = re.compile(r"""(?i)\s*(?:export\s+)?[^\s=]*(?<![a-z])port["'\]]*(?: = |=\$\()[^;&/]*$""")
_SOURCES = (".py", ".sh", ".bash", ".env", ".yaml", ".yml", ".json", ".toml")
_SAVES = re.compile(r"(?i)ckpt|checkpoint|save|resume|output[-_]dir")
_NO_STORAGE = re.compile(r"/(?:$|(?:dev|proc|sys|etc|usr|bin)\b)")
_MOST_FILES, _MOST_BYTES, _LONGEST = 50, 1 << 18, 1024


class Mentions:
    """The paths that a command names. `own`: the folders that it names itself, not only as the place of a file.

    `folders`: existing ones to search. `names`: the last two parts of paths that end with a name with ID in it.
    `used`: the job id may be part of a name. `unresolved`: a use of it for checkpoints whose place is unknown.
    """

    def __init__(self, workdir: Path, environment: Mapping[str, str]) -> None:
        self.folders = {workdir: None}
        self.own = {workdir}
        self.names: set[tuple[str, ...]] = set()
        self.used, self.unresolved = False, ""
        self._directories = [workdir]  # where relative paths may start
        self._variables = {**environment, "PWD": str(workdir), "SLURM_JOB_ID": ID, "SLURM_JOBID": ID}
        self._files: set[Path] = set()

    def read(self, text: str) -> None:
        self.used |= any(_USED.search(line) and not _SETS_PORT.match(line) for line in text.splitlines())
        for _, line in command_lines(text):
            if _READ_BY_PROGRAM.search(line) and _SAVES.search(line):
                self.unresolved = self.unresolved or line.strip()
            words = re.findall(r"[^\s;&|<>()\[\],]+", re.sub("[\"']", "", _VARIABLE.sub(self._value, line)))
            for before, word in zip(["", *words], words, strict=False):
                self._take(before, word[:_LONGEST])

    def covers(self, folder: Path, name: str, *, widely: bool) -> bool:
        """Whether the command may have built this name, which has ID in it. `widely`: also beside its files.

        In a folder for all users, such as /tmp, only a name counts whose form the command shows.
        """
        if any(fnmatchcase(f"{folder.name}/{name}", "/".join(form)) for form in self.names):
            return True
        return any(
            (
                Path(os.path.normpath(folder)).is_relative_to(root)
                or folder.resolve().is_relative_to(root.resolve())
            )
            and not root.stat().st_mode & stat.S_ISVTX
            for root in (self.folders if widely else self.own)
        )

    def _value(self, found: re.Match[str]) -> str:
        name = found[1] or found[3] or ""
        return self._variables.get(name, "*" if found[2] is None else found[2])

    def _take(self, before: str, word: str) -> None:
        name, _, value = word.rpartition("=")
        if before in {"import", "from"}:
            value = value.replace(".", "/") + ".py"
        if name.isidentifier():
            self._variables[name] = value
        paths = [base / os.path.expanduser(value) for base in self._directories]  # noqa: PTH111 - never raises
        if before == "cd" and len(self._directories) < _MOST_FILES:
            self._directories.append(paths[-1])
        for path in paths:
            if "/" in value or ID in value or before == "cd":
                nearest = next(filter(os.path.isdir, (path, *path.parents[:-1])), None)
                if nearest and not _NO_STORAGE.match(str(nearest)):
                    self.folders[nearest] = None
                    self.own |= {nearest} if nearest == path or "*" in value else set()
            if value.endswith(_SOURCES) and path not in self._files and len(self._files) < _MOST_FILES:
                self._follow(path)
        if ID in value:
            self.names |= {path.parts[-2:] for path in (paths[-1], *paths[-1].parents) if ID in path.name}
            place = Path(str(paths[-1]).partition(ID)[0] + ID).parent
            located = "*" not in str(place) and (not value.startswith("/") or os.path.isdir(place))  # noqa: PTH112
            if not located and "/" in value and _SAVES.search(f"{before} {word}"):
                self.unresolved = self.unresolved or value.replace(ID, "$SLURM_JOB_ID")

    def _follow(self, path: Path) -> None:
        with contextlib.suppress(OSError, ValueError):
            if path.is_file() and path.stat().st_size <= _MOST_BYTES:
                self._files.add(path)
                self.read(path.read_text(errors="replace"))
