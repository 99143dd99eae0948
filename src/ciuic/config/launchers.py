"""Recognize the launcher in a command, which decides how often the command is started."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import dropwhile
from pathlib import Path
from typing import Literal

from ciuic.config.executors import executor_of
from ciuic.config.recipe.shell import simple_commands
from ciuic.config.sections.job import Job

Mode = Literal["rank", "node", "once"]

_SWIFT = ("pt", "sft", "rlhf")
# A program, with its subcommand if only some start ranks, and the launcher that this amounts to.
_PROGRAMS: dict[tuple[str, ...], str] = {
    **{(name,): "torchrun" for name in ("torchrun", "torch.distributed.run", "torch.distributed.launch")},
    ("accelerate", "launch"): "accelerate",
    ("accelerate.commands.accelerate_cli", "launch"): "accelerate",
    **{(name,): "accelerate" for name in ("accelerate-launch", "accelerate.commands.launch")},
    **{(name,): "deepspeed" for name in ("deepspeed", "ds", "deepspeed.launcher.runner")},
    ("srun",): "srun",
    **{(name,): "mpirun" for name in ("mpirun", "mpiexec", "mpiexec.hydra", "orterun", "horovodrun")},
    **{(name, "train"): "llamafactory-cli" for name in ("llamafactory-cli", "lmf", "llamafactory.cli")},
    **{(name, action): "swift" for name in ("swift", "swift.cli.main", "megatron") for action in _SWIFT},
    **{("trl", action): "trl" for action in ("sft", "dpo", "grpo", "kto", "reward", "rloo", "distillation")},
    ("axolotl", "train"): "accelerate",
}
_NAMES = frozenset(key[0] for key in _PROGRAMS)
_PYTHON = re.compile(r"python[\d.]*|\$\{?\w*PYTHON\w*\}?")
_SHELLS = frozenset({"sh", "bash", "dash", "zsh", "ksh", "source", "."})
_WRAPPERS = frozenset(
    {
        "env", "exec", "eval", "time", "timeout", "nohup", "setsid", "nice", "ionice", "stdbuf", "numactl",
        "taskset", "nsys", "uv", "uvx", "conda", "mamba", "micromamba", "pixi", "poetry", "pipenv", "pdm", "hatch",
        "apptainer", "singularity", "enroot", "docker", "podman",
    }
)  # fmt: skip
_NEEDS_RUN = frozenset({"uv", "conda", "mamba", "micromamba", "pixi", "poetry", "pipenv", "pdm", "hatch"})
CONTAINERS = frozenset({"apptainer", "singularity", "enroot", "docker", "podman"})
# Options of wrappers whose value can be named like a program, as in `conda run -n deepspeed`.
_NAMING = frozenset(
    {"-n", "--name", "--prefix", "-p", "--python", "--with", "--from", "--extra", "--group", "--package",
     "--project", "--directory", "--cwd", "--environment", "-e", "--bind", "-B", "--pwd", "--output", "-C"}
)  # fmt: skip
_MAX_DEPTH = 4
_MAX_BYTES = 1 << 18


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """A program that starts ranks. `script` is the shell script that calls it, if the command does not."""

    name: str
    arguments: tuple[str, ...]
    script: str = ""
    inner: str = ""  # the launcher that srun starts in turn

    def option(self, *names: str) -> str | None:
        """The value of the first of these options, with `-` and `_` alike; None if it is not given."""
        for word, following in zip(self.arguments, (*self.arguments[1:], ""), strict=False):
            if word.endswith(".py") and self.name != "trl":  # the rest belongs to the script
                break
            key, equals, value = word.partition("=")
            if key.startswith("-") and key.lstrip("-").replace("-", "_") in names:
                return value if equals else following
        return None

    @property
    def ranks_per_node(self) -> int:
        """0 unless the call states it as a number."""
        count = self.option("nproc_per_node", "num_gpus") or ""
        return int(count) if count.isdecimal() else 0

    @property
    def single_node_option(self) -> str:
        """The option that confines torchrun to one node; empty if it has none."""
        if self.option("standalone") is not None:
            return "--standalone"
        return "--nnodes 1" if self.option("nnodes") in {"1", "1:1"} else ""

    @property
    def spans_nodes(self) -> bool:
        """Whether it starts the ranks of the other nodes too."""
        if self.name == "deepspeed":
            return self.option("hostfile", "H") is not None and self.option("no_ssh") is None
        return self.name in {"srun", "mpirun"}


def launcher_of(job: Job) -> Launcher | None:
    """The launcher that the job's command calls, directly or in the shell scripts that it names."""
    found = list(_Search(directory=Path(job.workdir) if job.workdir else None).command(job.command))
    if not executor_of(job).scheduler:  # a script may have one branch for Slurm and one for a single machine
        found.sort(key=lambda launcher: launcher.name == "srun")
    elif job.nodes > 1:
        found.sort(key=lambda launcher: not launcher.spans_nodes)
    return found[0] if found else None


def automatic_mode(job: Job) -> Mode:
    """What `job.launch = "auto"` means for this job."""
    launcher = launcher_of(job)
    if launcher is None:
        return "rank"
    if executor_of(job).nodes_join:
        return "node"
    return "once" if launcher.name == "srun" or (launcher.spans_nodes and job.nodes > 1) else "node"


def with_launch_mode(job: Job) -> Job:
    """The job with `launch` resolved. One command per rank stays "auto", as in runs from before that setting."""
    if job.launch != "auto" or not job.command:
        return job
    mode = automatic_mode(job)
    return job if mode == job.launch_mode else job.model_copy(update={"launch": mode})


def launcher_variables(job: Job, node_rank: int, master: str, port: int) -> dict[str, str]:
    """Defaults that tell a launcher on each node the shape of the job. Its own options take precedence."""
    launcher = launcher_of(job) if job.launch_mode == "node" else None
    if launcher is None or launcher.name not in {"torchrun", "llamafactory-cli", "swift"}:
        return {}
    found = {"NPROC_PER_NODE": str(job.ranks_per_node)} if job.ranks_per_node > 1 else {}
    if job.nodes > 1 and not launcher.single_node_option:
        found |= {"NNODES": str(job.nodes), "NODE_RANK": str(node_rank)}
        found |= {"MASTER_ADDR": master, "MASTER_PORT": str(port)}
    if launcher.name == "torchrun":
        return found | {f"PET_{name}": value for name, value in found.items()}
    return found | {"FORCE_TORCHRUN": "1"} if found and launcher.name == "llamafactory-cli" else found


def _is_program(word: str) -> bool:
    name = word.rpartition("/")[2]
    return name in _NAMES | _WRAPPERS | (_SHELLS - {"."}) or bool(_PYTHON.fullmatch(name))


@dataclass(frozen=True, kw_only=True)
class _Search:
    """A search for launchers in a command and its scripts. It reads each file at most once."""

    directory: Path | None  # None: a run directory, which holds no scripts
    script: str = ""
    depth: int = 0
    seen: set[Path] = field(default_factory=set)

    def command(self, words: Sequence[str]) -> Iterator[Launcher]:
        if not words:
            return
        program, rest = words[0].rpartition("/")[2], words[1:]
        if name := _PROGRAMS.get((program,)) or _PROGRAMS.get((program, *rest[:1])):
            inner = next(self._wrapped(name, rest), None) if name == "srun" else None
            yield Launcher(
                name=name, arguments=tuple(rest), script=self.script, inner=inner.name if inner else ""
            )
        elif _PYTHON.fullmatch(program):
            yield from self._python(rest)
        elif program in _SHELLS:
            yield from self._shell(rest)
        elif program in _WRAPPERS:
            yield from self._wrapped(program, rest)
        elif "/" in words[0] or program.endswith(".sh"):
            yield from self._file(words[0], rest, needs_shebang=not program.endswith(".sh"))

    def _python(self, words: Sequence[str]) -> Iterator[Launcher]:
        for index, word in enumerate(words):
            if re.fullmatch(r"-[A-Za-z]*m", word):
                yield from self.command(words[index + 1 :])
                return
            if word == "-c" or not (word.startswith("-") or (index and words[index - 1] in {"-W", "-X"})):
                if word.rpartition("/")[2] in _NAMES:
                    yield from self.command(words[index:])
                return

    def _shell(self, words: Sequence[str]) -> Iterator[Launcher]:
        inline = False
        for index, word in enumerate(words):
            if word.startswith(("-", "+")):
                inline = inline or bool(re.fullmatch(r"-[A-Za-z]*c[A-Za-z]*", word))
            elif not (index and re.fullmatch(r"[-+][A-Za-z]*[oO]", words[index - 1])):
                rest = words[index + 1 :]
                yield from self._text(word, rest[1:]) if inline else self._file(word, rest)
                return

    def _wrapped(self, wrapper: str, words: Sequence[str]) -> Iterator[Launcher]:
        """The wrapped command starts at the first word that names a program."""
        if wrapper == "eval":
            yield from self._text(" ".join(words), ())
            return
        if wrapper in _NEEDS_RUN | CONTAINERS:  # other subcommands, such as `uv pip install`, start nothing
            words = list(dropwhile(lambda word: word not in {"run", "exec", "start"}, words))[1:]
        for index, word in enumerate(words):
            if "=" in word or (index and words[index - 1] in _NAMING and wrapper != "time"):
                continue
            if (
                wrapper in CONTAINERS
                and word.endswith("deepspeed")
                and any(map(_is_program, words[index + 1 : index + 2]))
            ):
                continue  # the image's name
            if _is_program(word) or word.endswith((".py", ".sh")):
                yield from self.command(words[index:])
                return

    def _file(
        self, name: str, arguments: Sequence[str], *, needs_shebang: bool = False
    ) -> Iterator[Launcher]:
        if "$" in name and self.script:  # as in "$(dirname "$0")/train.sh"
            path = Path(self.script).parent / re.sub(r".*[$)}]\w*/", "", name)
        elif self.directory or name.startswith("/"):
            path = (self.directory or Path("/")) / name
        else:
            return
        try:
            if not path.is_file() or path in self.seen:
                return
            self.seen.add(path)
            with path.open("rb") as file:
                data = file.read(_MAX_BYTES)
        except (OSError, ValueError):
            return
        if not needs_shebang or re.match(rb"#!.*\b(?:ba|da|z|k)?sh\b", data):
            text = data.decode("utf-8-sig", errors="replace").replace("\r\n", "\n")
            yield from replace(self, script=str(path))._text(text, arguments)  # noqa: SLF001

    def _text(self, text: str, arguments: Sequence[str]) -> Iterator[Launcher]:
        # Text that asks for its local rank is written to be started once per rank.
        if self.depth >= _MAX_DEPTH or re.search(r"(?m)^[^#\n]*\$\{?LOCAL_RANK\b", text):
            return
        search = replace(self, depth=self.depth + 1)
        for words in simple_commands(text):
            if words[0] == "cd" and len(words) == 2 and "$" not in words[1]:
                if search.directory or words[1].startswith("/"):
                    search = replace(search, directory=(search.directory or Path("/")) / words[1])
            elif words[0] == "cd" and self.script:
                search = replace(search, directory=Path(self.script).parent)
            elif len(words) > 1 or words[0] not in _NAMES:  # a bare name is a pattern of `case`
                whole = [part for word in words for part in (arguments if word in {"$@", "$*"} else [word])]
                yield from search.command(whole)
