"""What in a submission cannot be supervised, and where supervision changes its meaning. Pure."""

import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import PurePath

from ciuic.config import Problem
from ciuic.messages import Message
from ciuic.slurm.sbatch import header
from ciuic.slurm.sbatch.commands import calls, command_lines, starts_work_through_ssh
from ciuic.slurm.sbatch.options import is_container_option
from ciuic.slurm.sbatch.resources import _number, least_nodes
from ciuic.slurm.sbatch.warning_signal import parse_signal
from ciuic.system.secrets import conceal

_CALLS_SBATCH = re.compile(
    r"(?:^|[;&|({`'\"]|\b(?:then|do|else|exec|eval)\s)\s*+(?:\S{0,255}/)?sbatch\s([^\n;&|]*)"
)
_OUTSIDE_A_JOB = re.compile(r"""-z\s+"?\$\{?SLURM_JOB_?ID|-n\s+"?\$\{?SLURM_JOB_?ID\S*\s+\]+\s*\|\|""")
_ITSELF = re.compile(r"\$0\b|\$\{0\b|BASH_SOURCE")
_CANCELS_ITSELF = re.compile(r"""\|\|[^|]{0,200}\bscancel\s+["']?\$\{?SLURM_JOB_?ID\b\}?(?![.}])""")
_JOB_ID_IN_PATH = re.compile(r"/[^\s/]{0,80}\$\{?SLURM_JOB_?ID\b(?!\S{0,80}\.(?:log|out|err|txt)\b)")


def heterogeneous(words: list[str]) -> bool:
    """Whether these words of the header or the command line separate the components of a job."""
    return any(word == ":" or word.lower() in {"hetjob", "packjob"} for word in words)


def refusals(given: Mapping[str, str], text: str, path: PurePath) -> Iterator[Problem]:
    """`given`: the last value of each option."""
    for name, value in given.items():
        if why := _refusal(name, value, text):
            yield Problem(where=f"--{name}", what=why)
    yield from _container_refusal(given, text)
    if any(re.match(r"#PBS\s+-[tJ]", line) for line in header.other_directives(text)):
        yield Problem(where="#PBS", what=Message("sbatch.array"))
    own_name = re.compile(rf"(?:^|[\s/'\"]){re.escape(path.name)}(?:$|[\s'\")])")
    for number, found in _submissions(text):
        if any(_ITSELF.search(call) or own_name.search(call) for call in found):
            yield Problem(where=f"{path.name}:{number}", what=Message("sbatch.resubmits"))


def _container_refusal(given: Mapping[str, str], text: str) -> Iterator[Problem]:
    """A script of one task can run as a step in its container, while the agent stays outside."""
    names = list(filter(is_container_option, given))
    if not names:
        return
    steps = any(PurePath(program).name == "srun" for program, _ in calls(text))
    several = max(least_nodes(given), _number(given, "ntasks"), _number(given, "ntasks-per-node")) > 1
    if steps or several or {"container", "container-id"} & set(names):  # an OCI bundle may hide the script
        words = shlex.join(f"--{name}={given[name]}".removesuffix("=") for name in names)
        edit = f"srun {conceal(words, {})[0]} ..."
        yield Problem(where=f"--{names[0]}", what=Message("sbatch.container_edit", edit=edit))


def _refusal(name: str, value: str, text: str) -> str:
    if name == "array" and re.search(r"%0*1$", value):
        return Message("sbatch.array_in_turn" if "SLURM_ARRAY_TASK_ID" in text else "sbatch.array_chain")
    if name == "signal":
        return "" if parse_signal(value) else Message("sbatch.bad_signal", value=value)
    if (name == "input" and value != "/dev/null") or (name == "export-file" and value.isdecimal()):
        return Message("sbatch.not_repeatable")
    return {
        "array": Message("sbatch.array"),
        "clusters": Message("sbatch.other_cluster", name=value),
        "wait": Message("sbatch.wait"),
        "wrap": Message("sbatch.wrap"),
        **dict.fromkeys(("test-only", "help", "usage", "version"), Message("sbatch.submits_nothing")),
    }.get(name, "")


def remarks(given: Mapping[str, str], text: str) -> Iterator[str]:
    """Warnings, without their prefix."""
    lines = [line for _, line in command_lines(text)]
    if "requeue" in given or any(re.search(r"\bscontrol\s+requeue", line) for line in lines):
        yield Message("sbatch.requeue")
        if any(map(_JOB_ID_IN_PATH.search, lines)):
            yield Message("sbatch.job_id_path")
    if starts_work_through_ssh(text):
        yield Message("sbatch.ssh")
    if any(map(_CANCELS_ITSELF.search, lines)):
        yield Message("sbatch.cancels_itself")
    yield from _about_options(given, text)
    if any(_submissions(text)):
        yield Message("sbatch.submits_jobs")


def _about_options(given: Mapping[str, str], text: str) -> Iterator[str]:
    if any(map(is_container_option, given)):
        yield Message("sbatch.container_step")
    if "signal" in given:
        yield Message("sbatch.signal", value=given["signal"])
    if given.get("comment"):
        yield Message("sbatch.comment")
    if given.get("nodelist"):
        yield Message("sbatch.nodelist")
    if ignored := header.ignored_directives(text):
        option = (ignored[0].split()[1:] or [""])[0].partition("=")[0]
        yield Message("sbatch.ignored_directives", count=len(ignored), option=option)


def _submissions(text: str) -> Iterator[tuple[int, list[str]]]:
    """Line numbers and arguments of the calls of sbatch, except where a script submits itself from a login shell."""
    outside = False
    for number, line in command_lines(text):
        tests = _OUTSIDE_A_JOB.search(line) is not None
        outside = outside or (tests and line.lstrip().startswith("if "))
        if "sbatch" in line and not (tests or outside) and (found := _CALLS_SBATCH.findall(line)):
            yield number, found
        outside = outside and not re.search(r"(?:^|;)\s*(?:fi|else)\b", line)
