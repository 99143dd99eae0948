"""Reads an sbatch script and its command line into the settings of a run."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from ciuic.config import ConfigError, Problem
from ciuic.config.recipe.names import run_name
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.slurm.limits.site import local_cluster, max_script_size
from ciuic.slurm.sbatch import header, review, stored
from ciuic.slurm.sbatch.concealed import conceal_options, conceal_script
from ciuic.slurm.sbatch.options import MissingValueError, NotAnOptionError, Option, effective, parse, values
from ciuic.slurm.sbatch.resources import job_settings
from ciuic.slurm.sbatch.syntax import syntax_error
from ciuic.slurm.scheduler.squeue import Ask
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.system.errors import plainly, warning

_SLURM_S = 5.0
_ABOUT_SBATCH = frozenset({"parsable", "quiet", "verbose"})  # they change only what sbatch prints


@dataclass(frozen=True, kw_only=True)
class ScriptRecipe:
    """`settings` is a recipe as a mapping. `secrets` were taken out of the script; the job needs them as variables."""

    settings: dict[str, Any]
    warnings: Sequence[str]
    secrets: Mapping[str, str]
    text: str
    submission: stored.Submission

    def store(self, run: RunDir) -> None:
        """Keep the script in the directory of the new run."""
        stored.store(run, self.text, self.submission)


def from_script(
    path: Path,
    options: Sequence[str] = (),
    arguments: Sequence[str] = (),
    *,
    environment: Mapping[str, str] = os.environ,
    ask: Ask | None = None,
) -> ScriptRecipe:
    """What `sbatch OPTIONS PATH ARGUMENTS` asks for in the current directory.

    Raises:
        ConfigError: sbatch would refuse the script, or it cannot be supervised.
    """
    ask = ask or QueryDeadline(_SLURM_S)
    text, converted = _read(path, max_script_size(ask))
    found = list(_for_this_cluster(_options(path, text, options, environment), ask))
    given = values(found)
    if problems := list(review.refusals(given, text, path)):
        raise ConfigError(str(path), problems)
    error, certain = syntax_error(text)
    if certain:
        _refuse(path, "file", Message("sbatch.syntax", error=error))
    script = str(path.absolute())
    workdir = Path.cwd() / given.get("chdir", "")
    derived = job_settings(given, lambda partition: _default_time(partition, ask))
    concealed, secrets = conceal_script(text, environment)
    named = found if "job-name" in given else [Option("job-name", path.name), *found]
    kept, more = conceal_options(named, {**environment, **secrets})
    command = [*header.interpreter(text), script, *arguments]
    remarks = [*review.remarks(given, text), *_missing_folders(given, workdir)]
    remarks += [Message("sbatch.syntax", error=error)] if error else []
    return ScriptRecipe(
        settings={
            "run": {"name": run_name(given.get("job-name") or path.stem)},
            "job": {**derived, "script": script, "command": command, "workdir": str(workdir)},
        },
        warnings=[warning(remark) for remark in (*[Message("sbatch.converted")] * converted, *remarks)],
        secrets=secrets | more,
        text=concealed,
        submission=stored.Submission(
            options=kept,
            other_directives=tuple(header.other_directives(concealed)),
            derived=derived,
            directory=str(Path.cwd()),
            umask=_umask(),
        ),
    )


def _refuse(path: Path, where: str, what: str) -> NoReturn:
    raise ConfigError(str(path), [Problem(where=where, what=what)])


def _read(path: Path, limit: int) -> tuple[str, bool]:
    """The text, and whether it had to be converted."""
    try:
        with path.open("rb") as file:
            data = file.read(limit + 1)
    except OSError as error:
        _refuse(path, "file", plainly(error))
    if len(data) > limit:
        _refuse(path, "file", Message("sbatch.too_large", limit=limit))
    text = header.decode(data)
    if "\0" in text or not header.interpreter(text):
        _refuse(path, "file", Message("sbatch.no_interpreter"))
    return text, header.encode(text) != data


def _options(path: Path, text: str, words: Sequence[str], environment: Mapping[str, str]) -> list[Option]:
    try:
        directives = header.directive_words(text)
        if review.heterogeneous([*directives, *words]):
            _refuse(path, "hetjob", Message("sbatch.heterogeneous"))
        found = effective(parse(directives), environment, parse(words))
    except header.UnmatchedQuoteError as error:
        _refuse(path, "#SBATCH", Message("sbatch.unmatched_quote", option=str(error).partition("=")[0]))
    except NotAnOptionError as error:
        _refuse(path, "#SBATCH", Message("sbatch.not_an_option", word=repr(str(error))))
    except MissingValueError as error:
        _refuse(path, str(error), Message("sbatch.missing_value"))
    if broken := next((item for item in found if "\n" in str(item)), None):
        _refuse(path, f"--{broken.name}", Message("sbatch.line_break"))
    return [_with_hosts(path, item) for item in found if item.name not in _ABOUT_SBATCH]


def _with_hosts(path: Path, option: Option) -> Option:
    """A file of node names becomes the names, which later attempts must be able to change."""
    name, value = option.name, option.value or ""
    if name not in {"nodefile", "nodelist", "exclude"}:
        return option
    if name == "nodefile" or "/" in value:
        try:
            value = re.sub(r"#.*|\*\d+", "", Path(value).read_text(encoding="utf-8", errors="replace"))
        except OSError as error:
            _refuse(path, f"--{name}", plainly(error))
    return Option("nodelist" if name == "nodefile" else name, ",".join(value.split()))


def _for_this_cluster(options: Sequence[Option], ask: Ask) -> Sequence[Option]:
    """Without a `--clusters` that names the cluster whose queue the supervisor watches anyway."""
    wanted = values(options).get("clusters")
    here = not wanted or local_cluster(ask).lower() == wanted.lower()
    return [item for item in options if not (here and item.name == "clusters")]


def _default_time(partition: str, ask: Ask) -> str:
    answer = ask(["scontrol", "--all", "--oneliner", "show", "partition"])
    for line in answer.out.splitlines() if answer else ():
        found = dict(re.findall(r"(\w+)=(\S*)", line))
        if found.get("PartitionName") in partition.split(",") or (
            not partition and found.get("Default") == "YES"
        ):
            default = found.get("DefaultTime", "NONE")
            return str(found.get("MaxTime", "") if default == "NONE" else default)
    return ""


def _missing_folders(given: Mapping[str, str], workdir: Path) -> Iterator[str]:
    folders = {(workdir / given[name]).parent for name in ("output", "error") if given.get(name)}
    for folder in sorted(folders):
        if "%" not in str(folder) and not folder.is_dir():
            yield Message("sbatch.no_output_folder", path=folder)


def _umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
