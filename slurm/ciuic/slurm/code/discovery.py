"""Finds the files that a command runs or is configured by, following references from its arguments.

Python's imports are not followed: the hook reports them. The working directory as a whole is not code: the job
writes into it, and it may hold millions of files.
"""

import contextlib
import itertools
import os
import re
import shutil
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from ciuic.slurm.code import words
from ciuic.slurm.code.fingerprint import Fingerprints
from ciuic.slurm.code.words import Word, names_config, names_output
from ciuic.system.nfs import Listings

SHELL = frozenset({".sh", ".bash", ".zsh", ".sbatch", ".slurm", ".env"})
SOURCE = SHELL | {".py", ".pyx", ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".hpp", ".jl", ".lua", ".pl", ".r"}
CONFIG = frozenset({".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg", ".conf"})
_IMAGES = frozenset({".sif", ".simg", ".sqsh", ".sqfs", ".squashfs"})
_TEXT_BYTES = 512 << 10  # of one file, searched for references
_MAX_LOOKUPS = 200_000
_MAX_BASES = 16
_RUNS_NEXT = re.compile(r"source|\.|(?:\S*/)?(?:bash|sh|python[\d.]*)")
_INSTALLED = frozenset({"site-packages", "dist-packages", "node_modules", "__pycache__"})


class Discovery:
    """Adds a command's code and configuration files to `found`, until that is exhausted."""

    def __init__(self, found: Fingerprints, directory: Path, environment: Mapping[str, str]) -> None:
        self._found, self._variables = found, {**environment, "PWD": str(directory)}
        self._bases = [directory]  # of relative paths: it, and where scripts change to
        self._queue: deque[tuple[Path, str]] = deque()
        self._exists: dict[str, bool] = {}
        self._listings = Listings()
        self._interpreters: set[str] = set()

    def follow(self, command: Sequence[str], setup: Sequence[str] = ()) -> None:
        self._shell("\n".join(setup), self._bases[0])
        self._words(words.of_arguments(command), self._bases[0])
        for option, text in itertools.pairwise(command):
            if re.fullmatch(r"-\w*c", option):
                self._shell(text, self._bases[0])
        while self._queue and not self._found.exhausted:
            path, text = self._queue.popleft()
            if path.suffix in CONFIG:
                self._words(words.of_text(words.expand_shell(text, "", {})), path.parent, config=True)
            elif path.suffix != ".py" and not re.match(r"#!.*python", text):
                self._shell(text, path.parent)

    def _shell(self, text: str, here: Path) -> None:
        text = words.expand_shell(text, str(here), self._variables)
        found = list(words.of_text(text))
        written = {word.text for word in found if word.after.startswith(">")}
        self._words((word for word in found if word.text not in written), here)

    def _words(self, found: Iterable[Word], here: Path, *, config: bool = False) -> None:
        for word in found:
            text, after = word.text, word.after
            if len(text) > 1000 or "\0" in text or after.startswith(">") or self._found.exhausted:
                continue
            if after in {"cd", "pushd", "--chdir", "--pwd"} and (folder := self._folder(text, here)):
                self._bases = list(dict.fromkeys([folder, *self._bases]))[:_MAX_BASES]
            elif config:
                self._file(word, here, config=True)
            else:
                self._file(word, here, config=False)
                self._program(text)

    def _file(self, word: Word, here: Path, *, config: bool) -> None:
        """Add the file that this word names, if it is code or configuration."""
        name = os.path.expanduser(word.text.removeprefix("@"))  # noqa: PTH111 - Path raises for an unknown user
        if "$" in name:  # behind a variable that is not known
            name = name.rpartition("$")[2].partition("/")[2]
        suffix = os.path.splitext(name)[1].lower()  # noqa: PTH122 - most words are no paths
        if not name or (config and suffix not in SOURCE | CONFIG):
            return
        path = next((path for base in (*self._bases, here) if self._is_file(path := base / name)), None)
        if path is None or (suffix not in SOURCE and _is_output(Path(name), word.after)):
            return
        declared = word.text.startswith("@") or bool(_RUNS_NEXT.fullmatch(word.after))
        declared |= word.after.startswith("-") and names_config(word.after)
        if suffix in SOURCE | CONFIG | _IMAGES or declared or _is_script(path):
            self._add(path)

    def _program(self, name: str) -> None:
        """A command on PATH that is a script."""
        if not re.fullmatch(r"\w[\w.+-]*|.*/bin/[^/]+", name) or name in self._interpreters:
            return
        self._interpreters.add(name)
        if len(self._interpreters) < 500 and (found := shutil.which(name, path=self._variables.get("PATH"))):
            system = found.startswith(("/usr/", "/bin/", "/sbin/")) or _RUNS_NEXT.fullmatch(name)
            if not system and _is_script(Path(found)):
                self._add(Path(found))

    def _add(self, path: Path) -> None:
        path = Path(os.path.normpath(path))
        if _INSTALLED.intersection(path.parts) or str(path).startswith(
            ("/proc/", "/sys/", "/dev/fd/", "/dev/std")
        ):
            return
        if (data := self._found.add(path)) and b"\0" not in data[:1024] and path.suffix not in _IMAGES:
            self._queue.append((path, data[:_TEXT_BYTES].decode("utf-8-sig", errors="replace")))

    def _folder(self, name: str, here: Path) -> Path | None:
        paths = (os.path.normpath(base / os.path.expanduser(name)) for base in (*self._bases, here))  # noqa: PTH111
        return next(map(Path, filter(os.path.isdir, itertools.filterfalse(self._listings.lack, paths))), None)

    def _is_file(self, path: Path) -> bool:
        if (name := str(path)) not in self._exists:
            if len(self._exists) >= _MAX_LOOKUPS or self._found.exhausted:
                return False
            self._exists[name] = not self._listings.lack(name) and os.path.isfile(name)  # noqa: PTH113 - never raises
        return self._exists[name]


def _is_output(path: Path, after: str) -> bool:
    """Judged by the option or key before a file, and otherwise by its name."""
    option = after if re.fullmatch(r"[\w-]+:?", after) else ""
    if names_config(option) or names_output(option):
        return names_output(option)
    in_outputs = not path.is_absolute() and names_output(path.parent.name)
    return not names_config(path.stem) and (
        in_outputs or (path.suffix == ".json" and names_output(path.stem))
    )


def _is_script(path: Path) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return file.read(2) == b"#!"
    return False
