"""Alerts about a custom script that cannot resume, and about its checkpoints."""

import json
import shlex
from collections.abc import Sequence

from ciuic.config import RunConfig
from ciuic.formats.journal.events import AlertQueued, Judged
from ciuic.formats.journal.history import History
from ciuic.messages import Message
from ciuic.supervisor.core.alerting.alert import build_alert
from ciuic.supervisor.core.alerting.failures import _fix, location
from ciuic.supervisor.core.detect.non_finite import KEY
from ciuic.supervisor.core.messages.labels import cause_label
from ciuic.supervisor.core.model.observation import CheckpointNote
from ciuic.supervisor.core.model.precautions import PARKING, WITHOUT
from ciuic_hook.shared.programs import Found

NO_METHOD = "resume:none"


def method_found(history: History) -> AlertQueued:
    """The all-clear after `NO_METHOD`."""
    return build_alert(
        history,
        key="resume:found",
        ends=NO_METHOD,
        place=_place(history),
        severity="info",
        answers="warning",
        title=Message("resume.method_found_title"),
        lines=[Message("resume.method_found")],
    )


def not_restarted(
    history: History,
    config: RunConfig,
    failure: Judged,
    why: str,
    finite: str = "",
    advice: str = "",
    *,
    harmless: bool = False,
) -> AlertQueued:
    """After a failure or the time limit. `finite` names the last finite checkpoint.

    `harmless`: starting over would lose nothing, so `ciuic resume` does it.
    """
    policy = [Message("resume.stopped_instead", why=why), advice, Message("resume.allow_restart")]
    lines = [
        failure.reason,
        finite if KEY in failure.limits else "",
        Message("alert.fix", fix=_fix(config, failure))
        if harmless or failure.signature or KEY in failure.limits
        else "",
        Message("alert.try_without_parking") if failure.limits.get(WITHOUT) == PARKING else "",
        *([Message("resume.failed_at_start", run=history.run)] if harmless else policy),
        location(history, config, failure),
    ]
    title = Message("alert.stopped_title", cause=cause_label(failure.cause, failure.entry))
    return stopped(history, title, lines)


def stopped(history: History, title: str, lines: Sequence[str]) -> AlertQueued:
    attempt, generation = history.at
    key = f"stopped:{attempt}.{generation}"
    return build_alert(history, key=key, place=_place(history), severity="critical", title=title, lines=lines)


def settings_advice(
    history: History,
    command: str = "",
    program: Found | None = None,
    pattern: str | None = None,
    *,
    passed: bool = False,
) -> str:
    """`pattern`: None if none is needed, "" if none is known. `passed`: `checkpoint.resume_args` is set."""
    arguments = program.arguments if program else ()
    words = json.dumps(arguments or ["--resume", "{checkpoint}"], ensure_ascii=False)
    settings = [f"checkpoint.foreign_glob={pattern}"] if pattern else []
    settings += [] if passed else [f"checkpoint.resume_args={words}"]
    command = " --set ".join([command or f"ciuic resume {history.run}", *map(shlex.quote, settings)])
    if passed:
        text = Message("resume.run_when_stopped", command=command)
    elif program and arguments:
        words = " ".join(arguments).replace("{checkpoint}", "CHECKPOINT")
        text = Message("programs.add_arguments", program=program.name, arguments=words, command=command)
    else:
        text = Message("resume.say_how", command=command)
    return Message("resume.add_pattern", advice=text) if pattern == "" else text


def _change_setting(program: Found) -> str:
    if program.obstacle == "--finetune":
        return Message("programs.change_finetune", folder=shlex.quote(program.folder))
    if program.obstacle.startswith("checkpointer."):
        return Message("programs.change_checkpointer")
    return Message("programs.change", setting=program.obstacle)


def named(note: CheckpointNote) -> str:
    """The checkpoint's path, with its step if that is known."""
    return note.path if note.step is None else Message("resume.with_step", path=note.path, step=note.step)


def _place(history: History) -> str:
    return "a{:04d}-g{:04d}".format(*history.at)
