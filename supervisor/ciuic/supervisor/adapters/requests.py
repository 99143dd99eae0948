"""What people's requests change: the run's configuration, and the answers in the journal."""

from collections.abc import Callable

from ciuic.config import ConfigError, RunConfig, digest, dump, read_resolved
from ciuic.config.amend import amended
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.requests import Request, remove_request
from ciuic.messages import Message, join
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model import actions as do
from ciuic.system import files


def reconfigure(journal: JournalWriter, request: Request, say: Callable[[str], None]) -> RunConfig | None:
    """Replace run.toml as the request asks. Returns the new configuration, None when the request was refused.

    run.toml first: killed before the journal has it, the same changes are written once more.
    """
    try:
        config, changes = amended(
            read_resolved(journal.run.config),
            request.settings,
            source=journal.run.run_id,
            saved=journal.history.saved_step,
        )
    except ConfigError as error:
        problems = join(error.problems)
        answer(
            journal,
            do.Answer(request=request, outcome=Message("request.not_resumed", problems=problems), ok=False),
            say,
        )
        return None
    journal.guard()
    _take(journal, request)
    text = dump(config)
    files.replace_file(journal.run.config, text.encode())
    told = tuple(str(item) for item in changes)
    named = {item.partition("=")[0].strip() for item in request.settings}
    dropped = tuple(sorted(named & set(journal.history.hot)))
    say(Message("daemon.settings_changed", by=request.by, changes=join(told) or Message("phrase.none")))
    journal.append(
        ev.SettingsChanged(
            request=request.id,
            by=request.by,
            changes=told,
            config_digest=digest(text),
            target_steps=config.run.steps,
            target_tokens=config.run.tokens,
            hot_dropped=dropped,
        )
    )
    return config


def _take(journal: JournalWriter, request: Request) -> None:
    if request.id not in journal.history.requests:
        journal.append(ev.RequestTaken(id=request.id, request=request.kind, by=request.by, args=request.args))


def answer(journal: JournalWriter, action: do.Answer, say: Callable[[str], None]) -> None:
    """Journal the request, what it brings about and its outcome; then the request is gone."""
    request = action.request
    if request.id not in journal.answered:
        say(
            Message(
                "daemon.request", by=request.by, reason=action.outcome, request=label("request", request.kind)
            )
        )
        _take(journal, request)
        for body in action.events:
            journal.append(body)
        journal.append(ev.RequestDone(id=request.id, outcome=action.outcome, ok=action.ok))
    remove_request(journal.run, request.id)
