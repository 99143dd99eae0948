"""Format the output of `ciuic tune`. Pure."""

from collections.abc import Sequence
from typing import Any, NotRequired, cast

from rich.cells import cell_len, set_cell_size
from typing_extensions import TypedDict

from ciuic.messages import Message, localize, text
from ciuic.node.network.choose import Choice
from ciuic.node.settings import Setting, State

_LABELS = {
    "cpu governor": "tune.governor",
    "memlock limit": "tune.memlock",
    "open files limit": "tune.open_files",
    "cpus of workers": "tune.cpus",
}


class RejectedJson(TypedDict):
    name: str
    why: str


class SettingJson(TypedDict):
    name: str
    found: str
    wanted: str
    state: State
    fix: str


class TuneJson(TypedDict):
    NCCL_SOCKET_IFNAME: str | None
    NCCL_IB_HCA: str | None
    GLOO_SOCKET_IFNAME: str | None
    address: str | None
    reason: str
    reason_code: NotRequired[str]
    reason_args: NotRequired[dict[str, Any]]
    rejected: list[RejectedJson]
    warnings: list[str]
    settings: NotRequired[list[SettingJson]]


def tune_json(choice: Choice, settings: Sequence[Setting]) -> TuneJson:
    """A recorded node has no settings."""
    output = cast("TuneJson", choice.as_json())
    if settings:
        output["settings"] = [
            SettingJson(name=item.name, found=item.found, wanted=item.wanted, state=item.state, fix=item.fix)
            for item in settings
        ]
    return output


def summary(choice: Choice, to: str = "en") -> list[str]:
    """What is exported, and the one sentence that says why, in the language `to`."""
    variables = ", ".join(f"{name}={value}" for name, value in choice.variables().items())
    head = text(
        "tune.network" if choice.ok else "tune.no_network", to, variables=variables, address=choice.address
    )
    return [head, f"  {localize(choice.reason, to)}"]


def story(choice: Choice, to: str = "en") -> list[str]:
    """The summary, then everything that was not taken and why."""
    lines = summary(choice, to)
    if choice.undecided:
        names = ", ".join((choice.interface, *choice.undecided))
        lines.append("  " + text("tune.undecided", to, names=names))
    if choice.rejected:
        width = max(len(item.name) for item in choice.rejected)
        lines.append(text("tune.rejected", to))
        lines += [f"  {item.name:<{width}}  {localize(item.why, to)}" for item in choice.rejected]
    return lines


def table(settings: Sequence[Setting], to: str = "en") -> list[str]:
    """Rows for people: setting, found, wanted, whether it is right or how to make it so."""
    rows = [[Message("tune.setting"), Message("tune.found"), Message("tune.wanted"), ""]]
    for item in settings:
        name = Message(_LABELS[item.name]) if item.name in _LABELS else item.name
        state = Message(f"tune.state_{item.state}", fix=item.fix or Message("tune.wrong"), why=item.why)
        rows.append([name, item.found or "-", item.wanted, state])
    told = [[localize(cell, to) for cell in row] for row in rows]
    widths = [max(cell_len(row[column]) for row in told) for column in range(3)]
    return [
        "  ".join(
            [*(set_cell_size(cell, width) for cell, width in zip(row[:3], widths, strict=True)), row[3]]
        ).rstrip()
        for row in told
    ]
