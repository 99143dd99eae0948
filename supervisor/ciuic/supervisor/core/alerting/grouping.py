"""Groups several alerts into one message."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from ciuic.formats.journal.outbox import DIGEST, AlertState
from ciuic.messages import Message, join, localize
from ciuic.messages.compose import aside, because
from ciuic.states import RunState
from ciuic.supervisor.core.alerting.command import command_line, subcommand
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.truncate import cut, size, truncation_note

_NAMED = 6  # runs named in a line; the others are counted
_NOTE_BYTES = 100
_NEEDS_A_PERSON = (RunState.FAILED, RunState.UNKNOWN)
_SHARED_RUNS = 3  # so many runs with one kind of failure: it is hardly their own

Topic = tuple[str, str, str]


@dataclass(frozen=True, kw_only=True)
class Entry:
    """One alert with its run, and how that run is now.

    `closed`: the run has ended since it was queued, or it tells of that end. `outdated`: its text no longer holds.
    """

    run: str
    run_state: RunState
    state: AlertState
    closed: bool = False
    outdated: bool = False
    root: str = ""
    trouble: str = ""  # a verdict that is shown instead of `run_state`

    @property
    def critical(self) -> bool:
        return self.state.alert.severity == "critical"

    @property
    def urgent(self) -> bool:
        """Whether somebody must act on it: of a run that is over nothing is asked any more."""
        return self.critical or (self.state.alert.asks and not self.run_state.final)

    @property
    def topic(self) -> Topic:
        """What it is about: the same for the beginning of something and its end."""
        subject = "" if self.closed else self.state.alert.ends or self.state.alert.key
        return (self.run, self.state.receiver, subject)

    @property
    def digest(self) -> bool:
        return self.state.alert.key.startswith(DIGEST)


def compose(entries: Sequence[Entry], language: str, limit: int, *, late: bool = False) -> str:
    """The text in at most `limit` bytes. `entries`: one, or what is folded, in the order in which it happened."""
    newest = entries[-1]
    if any(entry.run != newest.run for entry in entries):
        command = command_line(newest.root, "status")
    else:
        verb = "explain" if newest.outdated else subcommand(newest.state.alert)
        command = command_line(newest.root, verb, newest.run)
        if late:  # a message about several runs always lists their states
            command = f"\n{localize(_present(newest), language)}{command}"
    command = command if size(command) < limit else ""
    return _body(entries, language, limit - size(command)) + command


def _body(entries: Sequence[Entry], language: str, limit: int) -> str:
    if entries[0].digest:
        return _digest(entries, language, limit)
    if len({entry.run for entry in entries}) > 1:
        return _many_runs(entries, language, limit)
    if len(entries) == 1 and not entries[0].outdated:
        return cut(_text(entries[0], language), limit, truncation_note(language))
    return _one_run(entries, language, limit)


def title_of(entry: Entry, language: str) -> str:
    """The title of a message whose newest alert this is."""
    if entry.outdated:
        return localize(Message("alert.title", run=entry.run, title=_present(entry)), language)
    return entry.state.alert.title.get(language, entry.state.alert.key)


def _present(entry: Entry) -> str:
    state = label("verdict", entry.trouble) if entry.trouble else label("state", entry.run_state)
    return Message("notify.present_state", state=state)


def _one_run(entries: Sequence[Entry], language: str, limit: int) -> str:
    """The newest in full: it says how things are. Then what came before it, each once with its count."""
    newest = entries[-1]
    before = entries if newest.outdated else entries[:-1]
    heading = "notify.earlier" if newest.outdated else "alert.group_earlier"
    note = "\n\n" + localize(Message(heading, count=len(before)), language)
    counts = Counter(_title(entry, language) for entry in before)
    text = title_of(newest, language) if newest.outdated else _text(newest, language)
    # The end of a run is told in full, as far as the count of the others still fits.
    text = cut(text, max(0, limit - _NOTE_BYTES) if newest.closed else limit // 2, truncation_note(language))
    return _fill(
        text + note, [f"- {title}{_times(count)}" for title, count in counts.items()], language, limit
    )


def _many_runs(entries: Sequence[Entry], language: str, limit: int) -> str:
    """How many runs, of what, how they are now; then a line a run, those that need a person first."""
    last = {entry.run: entry for entry in entries}
    head = [Message("alert.group_title", count=len(entries), runs=len(last))]
    if causes := _causes(entries):
        parts = (
            Message("alert.group_cause", cause=label("cause", cause), count=len(runs))
            for cause, runs in causes.items()
        )
        head.append(Message("alert.group_failures", causes=join(parts)))
        if max(len(runs) for runs in causes.values()) >= _SHARED_RUNS:
            head.append(Message("alert.group_shared_cause"))
    head.append(Message("alert.group_states", states=_states(list(last.values()))))
    ordered = sorted(
        last.values(), key=lambda entry: (entry.run_state not in _NEEDS_A_PERSON, not entry.critical)
    )
    counts = Counter((entry.run, _title(entry, language)) for entry in entries)
    lines = [
        localize(
            because(
                f"- {entry.run}", aside(_title(entry, language), _present(entry) if entry.outdated else "")
            ),
            language,
        )
        + _times(counts[entry.run, _title(entry, language)])
        for entry in ordered
    ]
    return _fill(localize(join(head, "lines"), language), lines, language, limit)


def _digest(entries: Sequence[Entry], language: str, limit: int) -> str:
    """The day's report of all runs of a bot. Each run's own line was written when it was due."""
    day = entries[0].state.alert.key.removeprefix(DIGEST)
    last = {entry.run: entry for entry in entries}
    head = Message("alert.digest_title", day=day, count=len(last), states=_states(list(last.values())))
    ordered = sorted(last.values(), key=lambda entry: entry.run_state not in _NEEDS_A_PERSON)
    lines = [
        "- "
        + (
            localize(because(entry.run, _present(entry)), language)
            if entry.outdated
            else _text(entry, language)
        )
        for entry in ordered
    ]
    return _fill(localize(head, language), lines, language, limit)


def _causes(entries: Sequence[Entry]) -> dict[str, set[str]]:
    """Cause → runs, the most frequent first."""
    found: dict[str, set[str]] = {}
    for entry in entries:
        kind, _, cause = entry.state.alert.key.partition(":")
        if kind == "failure":
            found.setdefault(cause.partition(":")[0], set()).add(entry.run)
    return dict(sorted(found.items(), key=lambda item: -len(item[1])))


def _states(entries: Sequence[Entry]) -> str:
    """State, how many, and which."""
    runs: dict[RunState, list[str]] = {}
    for entry in entries:
        runs.setdefault(entry.run_state, []).append(entry.run)
    ordered = sorted(runs, key=lambda state: (state not in _NEEDS_A_PERSON, state))
    parts = []
    for state in ordered:
        names = join(runs[state][:_NAMED], "list")
        more = "…" if len(runs[state]) > _NAMED else ""
        parts.append(
            Message(
                "alert.group_state",
                state=label("state", state),
                count=len(runs[state]),
                runs=names,
                more=more,
            )
        )
    return join(parts)


def _times(count: int) -> str:
    return f" ×{count}" if count > 1 else ""


def _title(entry: Entry, language: str) -> str:
    """Without the run's name, which stands elsewhere."""
    alert = entry.state.alert
    title = alert.title.get(language) or alert.key
    return title.removeprefix(localize(Message("alert.title", run=entry.run, title=""), language))


def _text(entry: Entry, language: str) -> str:
    texts = entry.state.alert.text
    return texts.get(language) or next(iter(texts.values()), "") or entry.state.alert.key


def _fill(text: str, lines: Sequence[str], language: str, limit: int) -> str:
    """The text with as many lines as fit, and how many did not."""
    text = cut(text, limit, truncation_note(language))
    for number, line in enumerate(lines):
        rest = len(lines) - number
        note = "\n" + localize(Message("alert.group_omitted", count=rest), language)
        room = limit - size(text) - (size(note) if rest > 1 else 0)
        if size("\n" + line) > room:
            return text + note if size(text + note) <= limit else text
        text += "\n" + line
    return text
