"""What ranks report that they can do: flags in the progress record, and words in the heartbeat."""

from collections.abc import Iterable
from functools import cache

from ciuic_hook.shared.progress import Capability

__all__ = ["Capability", "flags_of", "words_of"]


def words_of(flags: Iterable[int]) -> tuple[str, ...]:
    """What all of these ranks can do."""
    listed = list(flags)
    return tuple(
        str(item.name).lower() for item in Capability if listed and all(item & one for one in listed)
    )


@cache
def flags_of(words: tuple[str, ...]) -> Capability:
    """Words of a later release are ignored."""
    return Capability(sum(item for item in Capability if str(item.name).lower() in words))
