"""The findings of `ciuic doctor`, its report and its exit code."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

from rich.cells import cell_len, set_cell_size

from ciuic.messages import Message, localize, text
from ciuic.states import ExitCode


class State(StrEnum):
    """FAIL: runs will not work or will be lost. WARN: they work, worse than they could. SKIPPED: not checked."""

    FAIL = "fail"
    WARN = "warn"
    OK = "ok"
    SKIPPED = "skipped"


@dataclass(frozen=True, kw_only=True)
class Finding:
    """`id` never changes its meaning; `why` and `fix` are empty where nothing is wrong."""

    id: str
    state: State
    what: str
    why: str = ""
    fix: str = ""


@dataclass(frozen=True, kw_only=True)
class DoctorJson:
    version: Literal[1] = 1
    findings: list[Finding]


def ok(id_: str, what: str) -> Finding:
    return Finding(id=id_, state=State.OK, what=what)


def skipped(id_: str, what: str) -> Finding:
    return Finding(id=id_, state=State.SKIPPED, what=what)


def warning(id_: str, what: str, topic: str, **args: object) -> Finding:
    """`why` and `fix` are the messages `TOPIC_why` and `TOPIC_fix`. `args` are those of the fix."""
    why, fix = Message(f"{topic}_why"), Message(f"{topic}_fix", **args)
    return Finding(id=id_, state=State.WARN, what=what, why=why, fix=fix)


def failure(id_: str, what: str, topic: str) -> Finding:
    return replace(warning(id_, what, topic), state=State.FAIL)


def checked(id_: str, what: str, topic: str, *, warn: bool) -> Finding:
    return warning(id_, what, topic) if warn else ok(id_, what)


def exit_code(findings: Iterable[Finding], *, strict: bool) -> int:
    """0 or 1; `strict`: a warning counts too."""
    bad = {State.FAIL, State.WARN} if strict else {State.FAIL}
    return ExitCode.FAILED if any(finding.state in bad for finding in findings) else ExitCode.FINISHED


def report(findings: Iterable[Finding], to: str = "en") -> list[str]:
    """Lines for people in the language `to`, what is wrong at the end, where it is still on the screen."""
    order = [State.SKIPPED, State.OK, State.WARN, State.FAIL]
    known = sorted(findings, key=lambda finding: (order.index(finding.state), finding.id))
    width = max((len(finding.id) for finding in known), default=0)
    labels = {state: text(f"doctor.state_{state}", to) for state in order}
    room = max(map(cell_len, labels.values()))
    lines = []
    for finding in known:
        label = set_cell_size(labels[finding.state], room)
        lines.append(f"{label} {finding.id:{width}}  {localize(finding.what, to)}")
        lines += [f"{'':{room + 1}}{'':{width}}  {line}" for line in _more(finding, to)]
    counts = {state.value: sum(finding.state is state for finding in known) for state in State}
    return [*lines, text("doctor.totals", to, **counts)]


def _more(finding: Finding, to: str) -> Iterator[str]:
    if finding.why:
        yield text("doctor.why", to, why=finding.why)
    if finding.fix:
        yield text("doctor.fix", to, fix=finding.fix)
