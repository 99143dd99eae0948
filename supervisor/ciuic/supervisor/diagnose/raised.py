"""What an exception means: its signature, whether the program went on, and which one of a chain is the cause. Pure."""

import re

from ciuic.states import Cause
from ciuic.supervisor.diagnose.catalogue import Catalogue, Match, Tier
from ciuic.supervisor.diagnose.findings import Event
from ciuic.supervisor.diagnose.lines import level_of
from ciuic.supervisor.diagnose.prefilter import Gate
from ciuic.supervisor.diagnose.trace import Raised

_SOFT = re.compile(
    r"(?<!please )\bretry(?:ing)?\b(?! count| exc)|will (?:be )?retr|\battempt \d+ ?(?:/|of) ?\d+|\bignor(?:ed|ing)\b"
    r"|\bskipp(?:ed|ing)\b|fall(?:ing|s)? ?back|\bcontinuing\b|non-fatal|\brecovered\b"
    r"|\btrying again\b|from scratch|\bstarting (?:a )?(?:new|fresh)|\b(?:may|might|could) (?:cause|lead to|result in)\b"
    r"|\. using (?:the )?\w+ (?:path|implementation|instead)|重试|忽略|跳过",
    re.IGNORECASE,
)
_HARD = re.compile(
    r"giving up|max(?:imum)? retries|retr(?:y|ies) (?:limit|exceeded|count)|no more retries|放弃",
    re.IGNORECASE,
)
# Unlike the advice in an error's message ("retry", "fall back"), these report what the program does.
_HANDLING = re.compile(r"\n.*\b(?:retrying|will retry|falling back|continuing|trying again)\b", re.IGNORECASE)
_RAY_WRAPPER = "ray.exceptions.RayTaskError"  # it names only the type of the exception that it quotes
_OF_A_CHILD = re.compile(r"[\w.]*(?:ChildFailedError|CalledProcessError|ProcessRaisedException|Empty)\b")
# A launcher's own traceback, where the log ends before its exception.
_LAUNCHER = re.compile(
    r'(?:/bin/(?:torchrun|accelerate|deepspeed)|distributed.(?:run|launch)\.py|(?:launcher|commands).launch\.py)"'
)
# The outer frames of a rank's traceback that DCP's CheckpointException quotes.
_QUOTED_BY_DCP = re.compile(r'File "[^"]*torch/distributed/checkpoint/utils\.py"')


def goes_on(text: str) -> bool:
    """Whether the words of a message say that the program continues."""
    retried = "thrown while requesting" in text  # it quotes an error that says "Max retries exceeded"
    return retried or (_SOFT.search(text) is not None and _HARD.search(text) is None)


def is_handled(raised: Raised) -> bool:
    """Whether a logger printed this traceback as a warning, or the lines after it say that the program continues."""
    return _as_warning(raised) or _HANDLING.search(raised.text) is not None


def _as_warning(raised: Raised) -> bool:
    """Some collectors of logs give all of stderr one level, so the traceback must also be of a caught exception."""
    return not raised.uncaught and level_of(raised.line.head) in {"DEBUG", "WARNING"}


def identify(raised: Raised, catalogue: Catalogue, gate: Gate) -> Match | None:
    """The signature of an exception, None where it has none."""
    if not raised.text and _LAUNCHER.search(raised.frames):
        return Match(entry=catalogue.named("child-process-failed"))
    keys = set(gate.keys_in(raised.text.lower().encode(errors="replace"))).intersection(catalogue.index)
    match = catalogue.match(raised.text, raised.frames, keys, raised=True)
    if match is not None and match.entry.tier in {Tier.NOISE, Tier.EXIT, Tier.HINT}:
        # The lines that follow an exception may be other output.
        match = catalogue.match(raised.text.partition("\n")[0], raised.frames, keys, raised=True)
    if match is None or match.entry.name == "exception-alone" or match.entry.tier is Tier.HINT:
        quoted = _QUOTED_BY_DCP.match(raised.frames)
        return Match(entry=catalogue.named("checkpoint-write-failed")) if quoted else None
    if match.entry.tier is Tier.NOISE and raised.uncaught and _OF_A_CHILD.match(raised.text):
        return Match(entry=catalogue.named("child-process-failed"))
    return match


def says_more(later: Event, first: Event) -> bool:
    """Whether a later exception of a chain, or one quoted inside a wrapper, is a better cause than the first."""
    if first.entry.tier is Tier.EXIT:
        return later.entry.tier is not Tier.EXIT
    if later.fallback and first.fallback and _RAY_WRAPPER in first.text:
        return True
    if later.fallback or (later.entry.tier is Tier.EXIT and later.code is None):
        return False
    # A KeyError in a file named config.py is a guess; a message that names the cause is not.
    guessed = first.entry.within is not None and first.entry.generic and later.entry.within is None
    # A lost connection before training says less than what it was needed for.
    peer = first.entry.cause is Cause.COMM_PEER and later.entry.cause in {Cause.RENDEZVOUS, Cause.NETWORK}
    return first.fallback or guessed or (peer and not first.step) or later.entry.explains(first.entry)
