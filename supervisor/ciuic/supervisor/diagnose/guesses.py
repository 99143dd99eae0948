"""A likely class where the ranking found only an unknown exception, an exit code, or no end at all. Pure.

Guesses are for a reader of `ciuic diagnose`. The supervisor does not act on them: a wrong `config` would stop a run
without a retry.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace

from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import SILENT, Catalogue, Entry, Tier
from ciuic.supervisor.diagnose.excerpts import last_lines
from ciuic.supervisor.diagnose.findings import Event, FileScan
from ciuic.supervisor.diagnose.lines import parse, said
from ciuic.supervisor.diagnose.raised import goes_on
from ciuic.supervisor.diagnose.trace import ANNOUNCED
from ciuic.supervisor.diagnose.verdict import Diagnosis
from ciuic.system.masking import sanitize

Lines = Sequence[tuple[int, str]]

_UNKNOWN = frozenset({"python-exception", "exception-alone", "error-line"})
_OF_A_COMMAND = frozenset({"likely-child-killed", "likely-remote-start", "likely-build-mismatch"})
_TRAINING = re.compile(r"\b(?:step|iter|iteration|epoch|loss)\W{1,4}\d|it/s|s/it", re.IGNORECASE)
_BAR = re.compile(r"^.{0,300}\d \[[\d:]+<[^\]]{0,200}\] *(?=\S)")
_EXCEPTION = re.compile(
    r"(?<![\w.'(=])(?<!raise )(?<!except )(?:\w{1,40}\.){0,8}[A-Z]\w{1,60}(?:Error|Exception)(?:: (?!\d+\.\d)\S.*|$)"
)
_FRAME = re.compile(r'File "[^"]{1,400}", line \d|Traceback \(most recent|\b(?:raise|assert) \S')
_COMPLAINT = re.compile(
    r"error|fail|fatal|exception|\bcan ?not\b|could not|unable to|invalid|not found|what\(\)", re.IGNORECASE
)
_FILE_COMMAND = re.compile(r"(?:rm|cp|mv|mkdir|ls|ln|df|cat): ")  # scripts go on after these
_LAST_WORDS = 4  # lines of the program's own before its exit is reported


def with_guess(
    found: Diagnosis, scans: Sequence[FileScan], catalogue: Catalogue, mask: Callable[[str], str] = sanitize
) -> Diagnosis:
    """The diagnosis, with a more specific entry where wording, frames or the last lines suggest one."""
    if found.entry.name == "no-end-recorded":
        endings = (_by_ending(found, scan, scan.last, catalogue) for scan in scans)
        return next((ending for ending in endings if ending is not None), found)
    scan = next((scan for scan in scans if scan.name == found.file), None)
    event = next((event for event in scan.events if event.line == found.line), None) if scan else None
    if scan is None or event is None:
        return found
    if found.entry.name in _UNKNOWN and (entry := _by_wording(said(found.text), event.frames, catalogue)):
        return replace(found, entry=entry)
    above = last_lines(event.above, event.begins or event.line, mask)
    if found.entry.name == "traceback-cut-off":
        return _by_ending(found, scan, above, catalogue) or found
    if found.cause is not Cause.UNEXPLAINED and found.entry.name != "exit-aborted":
        return found
    return _by_exit(found, scan, event, above, catalogue)


def _by_exit(found: Diagnosis, scan: FileScan, event: Event, above: Lines, catalogue: Catalogue) -> Diagnosis:
    """What the lines before an exit without a reason, or the last lines of its log, suggest."""
    if event.raised and (entry := _by_command(said(found.text), catalogue)):
        return replace(found, entry=entry)
    lines = [*above, (event.line, found.text)] if event.code is None and not event.raised else above
    endings = (_by_ending(found, scan, part, catalogue) for part in (lines, scan.last))
    explained = (ending for ending in endings if ending and _explains(ending, event.code, found))
    return next(explained, None) or _by_last_words(found, lines, catalogue) or found


def _by_command(text: str, catalogue: Catalogue) -> Entry | None:
    """What a failed child's name or exit status suggests. Other guesses would read its arguments as a complaint."""
    entry = catalogue.guess(Tier.GUESS, text)
    return entry if entry is not None and entry.name in _OF_A_COMMAND else None


def _explains(ending: Diagnosis, code: int | None, record: Diagnosis) -> bool:
    """Launchers send signals after a failure, so a closing signal explains no exit code."""
    if ending.cause in {Cause.CANCELLED, Cause.SIGNAL}:
        return code is None and record.entry.name in {"says-it-failed", "error-line"}
    return ending.cause is not Cause.UNEXPLAINED


def _by_wording(text: str, frames: str, catalogue: Catalogue) -> Entry | None:
    """A signature that needs the frames or the start of the line, which the scan did not have; else a guess."""
    match = catalogue.match(text, frames, raised=True)
    if match and match.entry.tier in {Tier.ROOT, Tier.VICTIM} and match.entry.name not in _UNKNOWN:
        return match.entry
    return catalogue.guess(Tier.GUESS, text, frames)


def _by_ending(found: Diagnosis, scan: FileScan, lines: Lines, catalogue: Catalogue) -> Diagnosis | None:
    """An ending that is harmless elsewhere in a log, but not when no training follows it.

    An entry's `within` is matched against the lines that follow.
    """
    messages = [said(parse(text).message) for _, text in lines]
    for index, (number, text) in reversed(list(enumerate(lines))):
        words = _BAR.sub("", messages[index])
        quiet = parse(text).quiet and words == messages[index]
        after = "".join(f"{later}\n" for later in messages[index + 1 :])
        entry = catalogue.guess(Tier.LAST, words, after) or catalogue.guess(Tier.LAST, messages[index], after)
        if entry is not None and entry.cause is Cause.UNEXPLAINED:
            entry = _by_command(words, catalogue) or entry
        if entry is None and not quiet:
            frames = "\n".join(row.strip() for row in messages[:index])
            entry = _quoted_exception(words, frames, found.failed, catalogue)
        if entry is not None and (entry.any_level or not (quiet or goes_on(text))):
            return replace(found, entry=entry, file=scan.name, line=number, text=text, last=scan.last)
        if _TRAINING.search(text):
            break
    return None


def _quoted_exception(words: str, frames: str, failed: bool, catalogue: Catalogue) -> Entry | None:
    """An exception behind a prefix that the parser does not know, or without a message.

    Metrics and generated text have such names too, so it needs a frame or a report of the exit.
    """
    if (raised := _EXCEPTION.search(words)) is None or any(notice in frames for notice in ANNOUNCED):
        return None
    if not (_FRAME.search(frames + words) or (failed and ": " in raised[0])):
        return None
    match = catalogue.match(raised[0], raised=True)
    if match and match.entry.tier in {Tier.NOISE, Tier.EXIT}:
        return None
    return _by_wording(raised[0], frames, catalogue) or catalogue.named("exception-alone")


def _by_last_words(found: Diagnosis, lines: Lines, catalogue: Catalogue) -> Diagnosis | None:
    """The program's own complaint just before its exit, read like the message of an exception."""
    own = [(number, text) for number, text in lines if not _of_launcher(text, catalogue)]
    for number, text in reversed(own[-_LAST_WORDS:]):
        line = parse(text)
        harmless = line.quiet or goes_on(text) or _FILE_COMMAND.match(line.message)
        complains = _COMPLAINT.search(text) and not harmless
        if complains and (entry := catalogue.guess(Tier.GUESS, f"Error: {said(line.message)}")):
            return replace(found, entry=entry, line=number, text=text)
        if _TRAINING.search(text):
            break
    return None


def _of_launcher(text: str, catalogue: Catalogue) -> bool:
    match = catalogue.match(said(parse(text).message))
    return match is not None and (match.entry.tier in SILENT or bool(match.found))
