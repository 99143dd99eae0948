"""Finds the files that a command runs or is configured by, following references from its arguments.

The working directory as a whole is not code: the job writes into it, and it may hold millions of files.
"""

import contextlib
import itertools
import os
import re
import shutil
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from contract._nfs import Listings
from slurm.code import words
from slurm.code.fingerprint import Fingerprints, read_sampled
from slurm.code.words import Word, names_config, names_output

SHELL = frozenset({".sh", ".bash", ".zsh", ".sbatch", ".slurm", ".env"})
SOURCE = SHELL | {".py", ".pyx", ".c", ".cc", ".cpp", ".cu", ".cuh", ".h", ".hpp", ".jl", ".lua", ".pl", ".r"}
CONFIG = frozenset({".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg", ".conf"})
_IMAGES = frozenset({".sif", ".simg", ".sqsh", ".sqfs", ".squashfs"})
_TEXT_BYTES = 512 << 10  # of one file, searched for references
_MAX_LOOKUPS = 200_000
_MAX_ENTRIES, _MAX_PER_FOLDER = 20_000, 2_000
_MAX_BASES = 16
_MODULE = re.compile(r"[A-Za-z_]\w*(?:\.\w+)*(?::\w+)?")
_DYNAMIC = re.compile(r"import_module|__import__|pkgutil|runpy|spec_from_file_location|sys\.path\.|\bexec\(")
_CONFIG_FOLDER = re.compile(r"""config_(?:path|dir) ?= ?["']([\w./-]+)["']""")
_RUNS_NEXT = re.compile(r"source|\.|(?:\S*/)?(?:bash|sh|python[\d.]*)")
_INSTALLED = frozenset({"site-packages", "dist-packages", "node_modules", "__pycache__"})


class Discovery:
    """Adds what it finds to `found`. `scripts`: what the command starts. `loose`: files that only may be loaded."""

    def __init__(self, found: Fingerprints, directory: Path, environment: Mapping[str, str]) -> None:
        self.scripts: list[Path] = []
        self.loose: set[Path] = set()
        self._found, self._variables = found, {**environment, "PWD": str(directory)}
        self._bases = [directory]  # of relative paths: it, and where scripts change to
        self._roots = [directory, directory / "src"]  # of imports
        self._queue: deque[tuple[Path, str]] = deque()
        self._folders: dict[Path, frozenset[str]] = {}  # to search, for these suffixes
        self._exists: dict[str, bool] = {}
        self._listings = Listings()
        self._interpreters: set[str] = set()
        self._imported: set[tuple[Path, str]] = set()

    def follow(self, command: Sequence[str], setup: Sequence[str] = ()) -> None:
        self._shell("\n".join(setup), self._bases[0])
        self._add_roots(self._variables.get("PYTHONPATH", ""))
        self._words(words.of_arguments(command), self._bases[0])
        for option, text in itertools.pairwise(command):
            if re.fullmatch(r"-\w*c", option):
                self._shell(text, self._bases[0])
                self._python(text, self._bases[0])
        while self._queue and not self._found.exhausted:
            path, text = self._queue.popleft()
            if path.suffix == ".py" or re.match(r"#!.*python", text):
                self._python(text, path.parent)
            elif path.suffix in CONFIG:
                self._words(words.of_text(words.expand_shell(text, "", {})), path.parent, config=True)
            else:
                self._shell(text, path.parent)
        for folder, suffixes in self._folders.items():
            added = (path for path in walk(folder, suffixes) if self._found.add(path) is not None)
            self.loose.update(added)

    def _shell(self, text: str, here: Path) -> None:
        text = words.expand_shell(text, str(here), self._variables)
        found = list(words.of_text(text))
        written = {word.text for word in found if word.after.startswith(">")}
        self._words((word for word in found if word.text not in written), here)
        if "<<" in text:  # a here-document may be Python
            self._python(text, self._bases[0])

    def _words(self, found: Iterable[Word], here: Path, *, config: bool = False) -> None:
        for word in found:
            text, after = word.text, word.after
            if len(text) > 1000 or "\0" in text or after.startswith(">") or self._found.exhausted:
                continue
            if after in {"cd", "pushd", "--chdir", "--pwd"} and (folder := self._folder(text, here)):
                self._bases = list(dict.fromkeys([folder, *self._bases]))[:_MAX_BASES]
                self._roots += [folder, folder / "src"]
            elif after == "PYTHONPATH":
                self._add_roots(text)
            elif _MODULE.fullmatch(text) and (
                after in {"-m", "--module"} or after.startswith(("_target_", "class_path"))
            ):
                self._import(f"{text.partition(':')[0]}.__main__", here, script=not config)
            elif config:
                self._file(word, here, config=True)
            else:
                self._file(word, here, config=False)
                self._program(text)
                if after.startswith("-") and names_config(after) and (folder := self._folder(text, here)):
                    self._folders.setdefault(folder, CONFIG)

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
        if path.name == "activate":
            self._roots += editable_roots(path.parent.parent)
        declared = word.text.startswith("@") or bool(_RUNS_NEXT.fullmatch(word.after))
        declared |= word.after.startswith("-") and names_config(word.after)
        if suffix in SOURCE | CONFIG | _IMAGES or declared or _is_script(path):
            self._add(path, script=suffix not in CONFIG | _IMAGES and not config)

    def _program(self, name: str) -> None:
        """A command on PATH: a Python names its editable installs, and a script may import from them."""
        if not re.fullmatch(r"\w[\w.+-]*|.*/bin/[^/]+", name) or name in self._interpreters:
            return
        self._interpreters.add(name)
        if len(self._interpreters) < 500 and (found := shutil.which(name, path=self._variables.get("PATH"))):
            self._roots += editable_roots(Path(found).parent.parent)
            system = found.startswith(("/usr/", "/bin/", "/sbin/")) or _RUNS_NEXT.fullmatch(name)
            if not system and _is_script(Path(found)):
                self._add(Path(found), script=False)

    def _python(self, text: str, here: Path) -> None:
        if _DYNAMIC.search(text):
            self._search_near(text, here)
        for name in dict.fromkeys(words.imports(text)):
            if not self._found.exhausted:
                self._import(name, here)
        for name in words.literals(text):
            if name.endswith((".py", ".sh", ".cu", ".cpp")):
                paths = (base / name for base in (here, *self._bases))
                path = next(filter(self._is_file, paths), None)
                if path is not None and self._add(path, script=False):
                    self.loose.add(path)
        for name in _CONFIG_FOLDER.findall(text):
            if folder := self._folder(name, here):
                self._folders.setdefault(folder, CONFIG)

    def _search_near(self, text: str, here: Path) -> None:
        """Source that computes its imports may load any module nearby."""
        self._folders.setdefault(here, frozenset({".py"}))
        for line in re.findall(r"sys\.path\..*", text)[:8]:
            bases = [here, *here.parents[:2]]
            named = [base / name for name in words.literals(line) for base in (*bases, self._bases[0])]
            self._roots += [*bases, *(path for path in named if os.path.isdir(path))]  # noqa: PTH112 - never raises

    def _import(self, name: str, here: Path, *, script: bool = False) -> None:
        """Add a module and the packages above it, from every root that has it: scripts differ in their roots."""
        level, parts = len(name) - len(name.lstrip(".")), [part for part in name.split(".") if part]
        roots = [here.joinpath(*[".."] * (level - 1))] if level else dict.fromkeys([*self._roots, here])
        for root in (root for root in roots if (root, name) not in self._imported):
            self._imported.add((root, name))
            stems = [root.joinpath(*parts[:count]) for count in range(0 if level else 1, len(parts) + 1)]
            candidates = (Path(f"{stem}{ending}") for stem in stems for ending in ("/__init__.py", ".py"))
            if modules := list(filter(self._is_file, candidates)):
                for path in modules:
                    self._add(path, script=False)
                self.scripts += modules[-1:] if script else []

    def _add(self, path: Path, *, script: bool) -> bool:
        path = Path(os.path.normpath(path))
        if _INSTALLED.intersection(path.parts) or str(path).startswith(
            ("/proc/", "/sys/", "/dev/fd/", "/dev/std")
        ):
            return False
        if (data := self._found.add(path)) is None:
            return False
        if script:
            self.scripts.append(path)
            real = Path(os.path.realpath(path)).parent  # Python imports from beside a link's target
            self._roots.insert(0, real if os.path.islink(path) else path.parent)  # noqa: PTH114 - never raises
        if b"\0" not in data[:1024] and path.suffix not in _IMAGES:
            self._queue.append((path, data[:_TEXT_BYTES].decode("utf-8-sig", errors="replace")))
        return True

    def _add_roots(self, search_path: str) -> None:
        entries = (self._bases[0] / entry for entry in search_path.split(":")[:50] if entry)
        self._roots += [path for path in entries if not _INSTALLED.intersection(path.parts)]

    def _folder(self, name: str, here: Path) -> Path | None:
        paths = (os.path.normpath(base / os.path.expanduser(name)) for base in (*self._bases, here))  # noqa: PTH111
        return next(map(Path, filter(os.path.isdir, itertools.filterfalse(self._listings.lack, paths))), None)

    def _is_file(self, path: Path) -> bool:
        if (name := str(path)) not in self._exists:
            if len(self._exists) >= _MAX_LOOKUPS or self._found.exhausted:
                self._found.complete = False
                return False
            self._exists[name] = not self._listings.lack(name) and os.path.isfile(name)  # noqa: PTH113 - never raises
        return self._exists[name]


def editable_roots(prefix: Path) -> list[Path]:
    """The projects that `pip install -e` has linked into the environment at this prefix."""
    roots = []
    with contextlib.suppress(OSError):
        for site in prefix.glob("lib/python*/site-packages"):
            for link in site.glob("*.pth"):
                roots += [Path(line) for line in _lines(link) if line.startswith("/")]
            for finder in site.glob("__editable__*finder.py"):
                mapping = "".join(line for line in _lines(finder) if line.startswith("MAPPING"))
                roots += [Path(path).parent for path in re.findall(r"'(/[^']+)'", mapping)]
    return roots


def walk(top: Path, suffixes: frozenset[str]) -> Iterator[Path]:
    """Files with these suffixes, nearest first, without hidden folders, environments and outputs. Bounded."""
    folders, left = deque([top]), _MAX_ENTRIES
    while folders and left > 0:
        entries = []
        with contextlib.suppress(OSError), os.scandir(folders.popleft()) as listing:
            entries = sorted(itertools.islice(listing, _MAX_PER_FOLDER), key=lambda entry: entry.name)
        left -= len(entries) + 10
        if any(entry.name in {"pyvenv.cfg", "conda-meta", "journal.jsonl"} for entry in entries):
            continue
        for entry in (entry for entry in entries if not entry.name.startswith(".")):
            if not entry.is_dir(follow_symlinks=False):
                yield from [path] if (path := Path(entry.path)).suffix in suffixes else []
            elif entry.name not in _INSTALLED and not names_output(entry.name):
                folders.append(Path(entry.path))


def _is_output(path: Path, after: str) -> bool:
    """Judged by the option or key before a file, and otherwise by its name."""
    option = after if re.fullmatch(r"[\w-]+:?", after) else ""
    if names_config(option) or names_output(option):
        return names_output(option)
    in_outputs = not path.is_absolute() and names_output(path.parent.name)
    return not names_config(path.stem) and (
        in_outputs or (path.suffix == ".json" and names_output(path.stem))
    )


def _lines(path: Path) -> list[str]:
    return os.fsdecode(read_sampled(path) or b"").splitlines()


def _is_script(path: Path) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return file.read(2) == b"#!"
    return False
