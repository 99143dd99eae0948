"""Display names for states, causes, phases and other closed sets, from `catalog/label.toml`."""

from functools import lru_cache

from ciuic.messages import Message, catalog, code_of
from ciuic.states import VerdictKind


@lru_cache(maxsize=512)
def label(kind: str, value: str) -> str:
    """The message for a value. An unknown value gets the kind's default, or else is shown as it is."""
    for name in (f"{kind}_{value}", f"{kind}_default"):
        if name in catalog("label"):
            return Message(f"label.{name}")
    return value


def cause_label(cause: str, entry: str) -> str:
    """The failure catalogue's entry in a few words, where they say more than its class."""
    return label("entry", entry) if f"entry_{entry}" in catalog("label") else label("cause", cause)


def verdict_label(kind: VerdictKind, reason: str) -> str:
    """An exit is not acted on until its cause is known, but the run is not shown as healthy meanwhile."""
    pending = code_of(reason) in {"detect.exit_pending", "signals.exit_pending"}
    return label("verdict", VerdictKind.UNKNOWN if pending else kind)


def labels(kind: str) -> dict[str, str]:
    """All values of a kind with their messages."""
    names = (name.partition("_") for name in catalog("label"))
    return {value: label(kind, value) for prefix, _, value in names if prefix == kind}
