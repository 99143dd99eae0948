"""Profiles that the workers have written: noticed, and summed up for the journal, each once."""

from ciuic.config import RunConfig
from ciuic.formats.journal.events import ProfileKept
from ciuic.formats.journal.history import History
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.profile import read_profiles
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.policy.commands import profiles


def profile_events(
    run: RunDir, history: History, observation: Observation, config: RunConfig
) -> tuple[ProfileKept, ...]:
    """Events for the profiles of the newest attempt that the journal does not know, oldest first.

    One whose ranks have not all written theirs waits, as long as they may still do so.
    """
    known = {item.path for item in history.profiles}
    done = {item.order for item in history.profiles}
    asked = any(
        item.attempt == observation.attempt and item.order not in done
        for item in history.profiles_asked.values()
    )
    if not asked and not config.profile.at_steps and not config.profile.every_steps:
        return ()
    found = []
    places = sorted(run.attempt(observation.attempt).profiles.glob("g*-*"))
    for place in places:
        if str(place) in known:
            continue
        written = read_profiles(place)
        if not written:
            continue
        first = written[0]
        over = place != places[-1] or first.generation != observation.generation or not observation.workers
        if over or {item.rank for item in written} >= set(first.ranks):
            found.append(profiles.kept(str(place), written))
    return tuple(found)
