"""Find what ended the last attempt. Pure.

1. `attempts` drops the events of earlier attempts.
2. `survival` drops the errors that the last attempt survived.
3. Among the rest, the earliest failure is the cause (design rule 9): an error of a process's own beats one that
   names a peer, and what only follows from a failure is no cause.
"""

import re
import signal
from collections.abc import Sequence
from itertools import groupby, pairwise

from ciuic.formats.log_formats.steps import BAR
from ciuic.states import Cause
from ciuic.supervisor.diagnose.attempts import split_off_earlier, superseded_files
from ciuic.supervisor.diagnose.blame import blame_node, lost_peer, suspect_rank, why_named
from ciuic.supervisor.diagnose.catalogue import Catalogue, Retry, Tier
from ciuic.supervisor.diagnose.findings import MOMENT_LINES, MOMENT_S, Event, FileScan, seconds_between
from ciuic.supervisor.diagnose.survival import buried_kill, split_off_survived
from ciuic.supervisor.diagnose.verdict import Diagnosis, Ignored, Line, Why

_MOST_IGNORED = 6
_BAR = re.compile(BAR)
_ABANDONED_S = 3600.0
_OVERDUE_STEPS = 20
_BUFFERED_S = 86_400.0  # printed lines may wait in a buffer for hours, a progress bar never does
_LAST_WORDS = 10  # lines before an exit code
_TELLING_HINTS = frozenset({Cause.FILESYSTEM, Cause.GPU_HARDWARE, Cause.NETWORK})


def judge(scans: Sequence[FileScan], catalogue: Catalogue, *, idle_s: float = 0.0) -> Diagnosis:
    """What ended this job, from what was found in its logs. `idle_s`: for how long none of them has been written."""
    by_file, earlier = split_off_earlier(scans)
    current = [scan for scan, old in zip(scans, superseded_files(scans), strict=True) if not old]
    live, over = split_off_survived(by_file, scans)
    over += [(event, Why.EARLIER) for event in earlier if event.entry.tier is not Tier.SUCCESS]
    over += [
        (event, Why.EARLIER if event.attempt < scan.attempt else Why.OUTLIVED)
        for scan in scans
        for event in scan.survived
    ]
    events = in_order([*live, *(kill for scan in current if (kill := buried_kill(scan)))])
    hard = [event for event in _without_late_tracebacks(events) if event.hard]
    chosen = _choose(events, hard) if hard else _never_started(events, scans) or _last_error(events, scans)
    if chosen is None:
        finished = any(event.entry.tier is Tier.SUCCESS for events in by_file for event in events)
        ignored = _told([*over, *((event, Why.REMARK) for event in events)], scans)
        return _without_failure(current, finished, ignored, catalogue, idle_s)
    chosen = _buried(chosen, scans) or _failed_child(chosen, scans) or chosen
    suspect = suspect_rank(chosen, events, scans)
    named, own = why_named(suspect, chosen, events)
    told = {event.place for event in (chosen, own) if event}
    others = [(event, _why(event)) for event in events if event.place not in told]
    over = [(event, why) for event, why in over if event.place not in told]
    unexplained = chosen.entry.cause in {Cause.UNEXPLAINED, Cause.SIGNAL}
    return Diagnosis(
        entry=chosen.entry,
        blame_node=blame_node(chosen, events, scans),
        suspect_rank=suspect,
        named=named,
        suspect_line=Line(file=scans[own.file].name, line=own.line, text=own.text) if own else None,
        file=scans[chosen.file].name,
        line=chosen.line,
        peer=lost_peer(chosen, events),
        text=chosen.text,
        last=scans[chosen.file].last if unexplained else (),
        ignored=_told([*others, *over], scans),
    )


def _without_failure(
    scans: Sequence[FileScan],
    finished: bool,
    ignored: tuple[Ignored, ...],
    catalogue: Catalogue,
    idle_s: float,
) -> Diagnosis:
    """No line reports a failure. That is a success only if the logs also show an end."""
    if finished or any(scan.complete for scan in scans):
        return Diagnosis(entry=catalogue.named("no-failure"), ignored=ignored)
    if torn := next((scan for scan in scans if scan.torn or _abandoned(scan, idle_s)), None):
        text = torn.last[-1][1] if torn.last else ""
        entry = catalogue.named("log-torn" if torn.torn else "log-abandoned")
        return Diagnosis(
            entry=entry, file=torn.name, line=torn.lines, text=text, last=torn.last, ignored=ignored
        )
    main = max(scans, key=lambda scan: (scan.trained, scan.lines), default=None)
    return Diagnosis(
        entry=catalogue.named("no-end-recorded"), last=main.last if main else (), ignored=ignored
    )


def _abandoned(scan: FileScan, idle_s: float) -> bool:
    """Whether the log breaks off in mid-training and its next line is long overdue."""
    bar = _BAR.search(scan.last[-1][1]) if scan.last else None
    if bar is None or not bar["total"].isdecimal() or bar["done"] == bar["total"]:
        return bool(scan.trained) and idle_s > _BUFFERED_S
    step_s = int(bar["speed"] or 0) if bar["rate"].startswith("s/") else 0
    return idle_s > max(_ABANDONED_S, _OVERDUE_STEPS * step_s)


def _never_started(events: Sequence[Event], scans: Sequence[FileScan]) -> Event | None:
    """A launcher's warning is the cause where the logs hold nothing else: the program never printed a line."""
    warnings = [
        event for event in events if event.entry.tier is Tier.HINT and event.entry.cause is Cause.LAUNCH
    ]
    return warnings[0] if warnings and len(warnings) == sum(scan.lines for scan in scans) else None


def _last_error(events: Sequence[Event], scans: Sequence[FileScan]) -> Event | None:
    """An unknown error is the cause where it is the last line of the only log."""
    last = scans[0].last[-1][0] if len(scans) == 1 and scans[0].last else 0
    return next(
        (
            event
            for event in events
            if event.entry.name == "error-line" and event.line == last and not event.soft
        ),
        None,
    )


def in_order(events: Sequence[Event]) -> list[Event]:
    """By time where one clock covers every file, else by file and line. A line without a time has its neighbour's."""
    by_place = sorted(events, key=lambda event: event.place)
    clock = sum(1 if event.stamp.utc else -1 for event in by_place if event.stamp) > 0
    times: dict[tuple[int, int], float] = {}
    for _, of_file in groupby(by_place, key=lambda event: event.file):
        rows = list(of_file)
        last = min(
            (event.stamp.seconds for event in rows if event.stamp and event.stamp.utc == clock), default=None
        )
        if last is None:
            return by_place
        for event in rows:
            if event.stamp and event.stamp.utc == clock:
                last = event.stamp.seconds
            times[event.place] = last
    return sorted(by_place, key=lambda event: (times[event.place], event.place))


def _choose(events: Sequence[Event], hard: Sequence[Event]) -> Event:
    """The cause among what is hard, in the order of what each tier is worth."""
    outside = next((event for event in hard if event.entry.tier is Tier.OUTSIDE), None)
    weak = _first_death(hard)
    victim = _first_victim(hard)
    record = _first_record(hard)
    root = _first_root([event for event in _own_errors(hard, weak) if not _of_device(event, weak)])
    if root is not None:
        if outside is None or hard.index(outside) > hard.index(root):
            return root
        if _reported_late(root, outside, weak if weak and _came_before(weak, outside, hard) else None):
            return root
    if outside is not None:
        before = [
            event
            for event in (weak, victim, record)
            if event is not None and _came_before(event, outside, hard)
        ]
        return (
            min(before, key=hard.index)
            if before and before != [record]
            else _or_record(outside, record, before)
        )
    if weak is not None and not (weak.entry.name == "accelerator-error" and _follows_peer(weak, hard)):
        return weak
    if victim is not None:
        return _hint_before(events, victim) or _gone_before(hard, victim) or victim
    best = record or next((event for event in hard if event.entry.tier is Tier.EXIT), hard[0])
    return _any_hint(events, best) or _dead_worker(hard, best) or best


def _follows_peer(error: Event, hard: Sequence[Event]) -> bool:
    """Whether a device may have failed for a peer. Not if a watchdog reports it, and only others suffer later."""
    reports = [event for event in hard if event.entry.name == "watchdog-terminated"]
    victims = [event for event in hard if event.entry.tier is Tier.VICTIM and event not in reports]
    own, before = {None, *(event.rank for event in reports)}, hard[: hard.index(error)]
    return any(not reports or event.rank in own or event in before for event in victims)


def _without_late_tracebacks(events: Sequence[Event]) -> list[Event]:
    """A traceback without its exception says less than a failure before it: it is a launcher's or a victim's."""
    failed: set[int] = set()
    kept: list[Event] = []
    for event in events:
        if event.entry.name != "traceback-cut-off" or event.file not in failed:
            kept.append(event)
        if event.hard and (event.code is not None or event.entry.cause is not Cause.UNEXPLAINED):
            failed.add(event.file)
    return kept


def _first_victim(hard: Sequence[Event]) -> Event | None:
    """The first one; where that gives no reason, the reason that its process prints in the next lines."""
    victims = [event for event in hard if event.entry.tier is Tier.VICTIM]
    if not victims or not victims[0].entry.generic:
        return victims[0] if victims else None
    first = victims[0]
    own = (event for event in victims if (event.file, event.rank) == (first.file, first.rank))
    timeouts = (event for event in own if event.entry.cause is not Cause.COMM_PEER)
    return next((event for event in timeouts if 0 < event.line - first.line <= _LAST_WORDS), first)


def _own_errors(hard: Sequence[Event], death: Event | None) -> list[Event]:
    """The errors that name a cause, without unknown exceptions that only follow an earlier failure.

    Those are raised by a process that has already lost a peer, or by others after one was killed.
    """
    suffered: set[tuple[int, int | None]] = set()
    roots: list[Event] = []
    killed = death if death is not None and death.entry.cause is Cause.SIGNAL else None
    dead = trapped = False
    for event in hard:
        dead = dead or event is killed
        trapped = trapped or event.entry.name == "deepep-timeout"  # its kernel ends itself with a CUDA error
        if event.entry.tier is Tier.VICTIM and event.rank is not None:
            suffered.add((event.file, event.rank))
        elif event.entry.tier is Tier.ROOT:
            after_death = killed is not None and (
                (dead and event.file == killed.file)
                or (
                    killed.first
                    and None not in {event.rank, killed.rank}
                    and event.rank != killed.rank
                    and _late(killed, event)
                )
            )
            follows = event.fallback and (after_death or (event.file, event.rank) in suffered)
            if not (follows or (trapped and event.entry.name == "cuda-launch-failure")):
                roots.append(event)
    return roots


def _late(death: Event, event: Event) -> bool:
    """Whether nothing shows that the event came before this death."""
    return (seconds_between(death.stamp, event.stamp) or 0) >= 0


def _of_device(error: Event, weak: Event | None) -> bool:
    """Whether an unknown exception only passes on what a device or the network reported beside it."""
    if weak is None or not error.fallback or weak.entry.cause not in {Cause.GPU_ERROR, Cause.NETWORK}:
        return False
    same = (weak.file, weak.steps_after) == (error.file, error.steps_after) and weak.rank in {
        None,
        error.rank,
    }
    after = (
        _LAST_WORDS if weak.entry.cause is Cause.GPU_ERROR else 0
    )  # a link also fails when its peer has died
    return same and -after <= error.line - weak.line < MOMENT_LINES


def _reported_late(root: Event, outside: Event, death: Event | None) -> bool:
    """Whether an error that stands after the kill of the job happened before it.

    Schedulers report a lost node and a lack of memory when the job ends, and files without times have no order.
    """
    removed = outside.entry.cause is Cause.CANCELLED or outside.entry.name == "scheduler-preempted"
    memory = root.entry.cause is Cause.HOST_OOM and (death is not None or removed)
    unordered = root.file != outside.file and seconds_between(outside.stamp, root.stamp) is None
    return (
        root.entry.cause is Cause.NODE_FAILURE
        or memory
        or (unordered and root.uncaught and not root.fallback)
    )


def _buried(record: Event, scans: Sequence[FileScan]) -> Event | None:
    """What ended a process, where the steps that it had printed came out of its buffer only after its last words."""
    if record.entry.cause is not Cause.UNEXPLAINED or record.code is None:
        return None
    scan = scans[record.file]
    return next(
        (event for event in scan.survived if event.line > scan.last_start and _last_words(event, record)),
        None,
    )


def _failed_child(error: Event, scans: Sequence[FileScan]) -> Event | None:
    """The exception that ended a process just before its parent missed a file, where its traceback has no header.

    Such an exception may have been handled, so it needs a report of the exit and never replaces a transient cause.
    """
    if not (error.raised and error.text.startswith("FileNotFoundError") and error.entry.retry is Retry.NO):
        return None
    before = [
        event
        for event in scans[error.file].events
        if event.hard
        and 0 < error.begins - event.line < MOMENT_LINES
        and event.steps_after == error.steps_after
    ]
    for event, record in pairwise(before):
        ended = record.entry.tier is Tier.EXIT and record.line - event.line <= _LAST_WORDS
        if (
            ended
            and event.entry.name == "exception-alone"
            and event.frames
            and event.attempt == error.attempt
        ):
            return event
    return None


def _last_words(event: Event, record: Event) -> bool:
    who = record.rank if record.rank is not None else record.task
    same = who is None or event.rank in {None, who}
    near = 0 < record.line - event.line < MOMENT_LINES
    if event.stamp and record.stamp and event.stamp.utc == record.stamp.utc:
        near = near and record.stamp.seconds - event.stamp.seconds <= MOMENT_S
    own = event.entry.tier is Tier.ROOT and not event.entry.any_level  # no machine's or launcher's word
    return own and same and near and not event.soft


def _or_record(outside: Event, record: Event | None, before: Sequence[Event]) -> Event:
    """A process that had failed before the job was cancelled is the reason for cancelling it."""
    return record if record is not None and record in before else outside


def _first_root(roots: Sequence[Event]) -> Event | None:
    """The first, unless a later one explains it, or the order is unknown and another one says more."""
    if not roots:
        return None
    first = roots[0]
    if first.fallback and first.stamp is None:
        elsewhere = [event for event in roots if not event.fallback and event.file != first.file]
        first = elsewhere[0] if elsewhere else first
    return next((event for event in roots if event.entry.explains(first.entry)), first)


def _first_death(hard: Sequence[Event]) -> Event | None:
    """The first death by a signal that was not sent because another process had failed before."""
    if marked := next((event for event in hard if event.entry.tier is Tier.WEAK and event.first), None):
        return marked
    failed = {event.file for event in hard if _failed(event) and event.first}
    for event in hard:
        if _failed(event):
            failed.add(event.file)
        elif event.entry.tier is Tier.WEAK and not (
            event.entry.name == "exit-killed" and event.file in failed
        ):
            return event
    return None


def _failed(event: Event) -> bool:
    """Whether a process ended by its own decision, after which launchers kill the others. Watchdogs abort."""
    return event.entry.tier is Tier.EXIT and ((event.code or 0) > 0 or event.code == -signal.SIGABRT)


def _first_record(hard: Sequence[Event]) -> Event | None:
    records = [event for event in hard if event.entry.tier is Tier.EXIT and event.code is not None]
    return next((event for event in records if event.first), records[0] if records else None)


def _came_before(event: Event, outside: Event, hard: Sequence[Event]) -> bool:
    """Whether it was there before somebody ended the job, not in the moment of that."""
    if hard.index(event) > hard.index(outside):
        return False
    if event.entry.cause is not Cause.COMM_PEER:
        return True
    if event.stamp and outside.stamp and event.stamp.utc == outside.stamp.utc:
        return outside.stamp.seconds - event.stamp.seconds > MOMENT_S
    return event.file == outside.file and outside.line - event.line > MOMENT_LINES


def _hint_before(events: Sequence[Event], victim: Event) -> Event | None:
    """A machine's own complaint before others missed it; of an error without a reason what NCCL said before it."""
    telling = _TELLING_HINTS | ({victim.entry.cause} if victim.entry.generic else frozenset())
    earlier = events[: list(events).index(victim)]
    return next(
        (event for event in earlier if event.entry.tier is Tier.HINT and event.entry.cause in telling), None
    )


def _gone_before(hard: Sequence[Event], victim: Event) -> Event | None:
    """A process that had ended before others missed it: it says who, if not why. Victims abort themselves."""
    victims = {event.rank for event in hard if event.entry.tier is Tier.VICTIM}
    for event in hard[: hard.index(victim)]:
        who = event.rank if event.rank is not None else event.task
        aborted = event.entry.name == "exit-aborted" and (who is None or who in victims)
        told = who is not None or event.code is not None or event.entry.cause is Cause.CANCELLED
        if event.entry.tier is Tier.EXIT and event.file == victim.file and told and not aborted:
            return event
    return None


def _dead_worker(hard: Sequence[Event], record: Event) -> Event | None:
    """Ray's report of a dead worker says more than that its driver failed."""
    deaths = (event for event in hard if event.entry.name == "ray-worker-died")
    return next(deaths, None) if record.entry.cause is Cause.UNEXPLAINED else None


def _any_hint(events: Sequence[Event], best: Event) -> Event | None:
    """Where only an exit code is known, a remark is better than nothing."""
    if best.entry.cause is not Cause.UNEXPLAINED:
        return None
    remarks = [event for event in events if event.entry.cause is not Cause.UNEXPLAINED]
    if hint := next((event for event in remarks if event.entry.tier is Tier.HINT), None):
        return hint
    warnings = [event for event in remarks if event.soft and _may_explain(event, best)]
    return warnings[-1] if warnings else _said_before(events, best)


def _may_explain(warning: Event, record: Event) -> bool:
    """A warning is a guess at the cause, so it advises against a retry only as the process's last words."""
    if warning.steps_after > record.steps_after or warning.entry.cause is Cause.IMPORT:
        return False
    last_words = warning.file == record.file and abs(record.line - warning.line) <= _LAST_WORDS
    return warning.entry.retry is not Retry.NO or last_words


def _said_before(events: Sequence[Event], record: Event) -> Event | None:
    """The program's own word on its error, last before the exit code: it says more than the code."""
    words = [event for event in events if event.entry.name == "error-line" and event.file == record.file]
    return next((event for event in reversed(words) if 0 < record.line - event.line < MOMENT_LINES), None)


def _why(event: Event) -> Why:
    if event.soft or event.entry.tier is Tier.HINT:
        return Why.REMARK
    if event.entry.tier is Tier.VICTIM:
        return Why.VICTIM
    return Why.FOLLOWS if event.entry.tier is Tier.EXIT else Why.LATER


def _told(reasons: Sequence[tuple[Event, Why]], scans: Sequence[FileScan]) -> tuple[Ignored, ...]:
    """A few, each kind once."""
    told: dict[tuple[str, Why], Ignored] = {}
    for event, why in reasons:
        told.setdefault(
            (event.entry.name, why),
            Ignored(name=event.entry.name, file=scans[event.file].name, line=event.line, why=why),
        )
    return tuple(told.values())[:_MOST_IGNORED]
