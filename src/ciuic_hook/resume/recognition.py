"""Which earlier training a start continues, judged by its arguments, data and initial weights. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ciuic_hook.resume.matching import stable
from ciuic_hook.shared.verification.result import DATA

LOOSE = "~"  # before the hash of an argument that a program may draw or derive anew at each start
_PATH, _FOLDER, _WEIGHTS, _SAMPLES, _DATA = "<path>", "<folder>", "<weights>", "<samples>", "<data>"
_FEW = 0.2  # of the samples
_REPORTED = re.compile("seed|steps|epochs|accum")  # loose arguments that certainly affect the result
_SEEDS = ("seed", "data_seed")  # a Trainer derives the order of its data from them
# Random ids, temporary names, TensorBoard's dates, and W&B's ids.
_RANDOM = re.compile(
    r"[\da-f-]{36}|\btmp\w{8}|(?=[a-z\d]*\d[a-z])[a-z\d]{8,}|[A-Z][a-z]{2}\d\d_[\d-]{8}[^/]*"
    r"|(?<=/)[a-z\d]{8}(?=/checkpoints$)"
)


class Identity(NamedTuple):
    """Hashes only. What is empty is unknown."""

    arguments: Mapping[str, str] = {}
    data: Sequence[str] = ()
    weights: Sequence[str] = ()
    hints: Sequence[str] = ()  # of values that may mean nothing; they only break ties
    source: str = ""  # the command, the files that it names, and the modules beside the script
    setting: str = ""  # the world size, the type of GPU, and how often the run was resumed by hand
    path: str = ""
    folder: str = ""  # the path without what changes at each start
    series: str = ""  # and without any number


class Match(NamedTuple):
    """Without `training`, it is a new one. If several are `tied`, it is the first of them."""

    training: str = ""
    changed: Sequence[str] = ()
    lost: Sequence[str] = ()
    tied: Sequence[str] = ()
    by_user: bool = True  # a person may have changed something since the training's last start
    replaces: str = ""  # a new one that nobody has asked for: the training whose place it takes


def constant(text: str) -> str:
    return stable(_RANDOM.sub("*", text))


def differences(old: Identity, new: Identity) -> set[str]:
    """The names of arguments, and other parts in angle brackets."""
    samples = [a != b for a, b in zip(old.data, new.data) if a or b]
    parts = {
        _PATH: old.path != new.path,
        _FOLDER: old.folder != new.folder,
        _WEIGHTS: old.weights and new.weights and old.weights != new.weights,
        _SAMPLES: any(samples),
        _DATA: sum(samples) > max(1, _FEW * len(samples)),
    }
    names = {name for name, _ in old.arguments.items() - new.arguments.items() if name in new.arguments}
    return names | {part for part, differs in parts.items() if differs}


class Earlier(NamedTuple):
    """`known`: the run's trainings, in order. `claimed`: those that this start of the job has begun."""

    known: Mapping[str, Identity]
    claimed: Collection[str]
    ended: Collection[str]

    def match(self, new: Identity) -> Match:
        known = self.known
        free = {name: differences(old, new) for name, old in known.items() if name not in self.claimed}
        if not free:
            return Match()
        # The next in a script that replays; and whether the script has yet to reach where it was interrupted.
        last = max(self.claimed, default="")
        due = min(free) if "" < last < min(free) else ""
        pending = max(known) in free and max(known) not in self.ended
        ranks: dict[tuple[int, ...], list[str]] = {}
        for name, parts in free.items():
            if (
                name not in self.ended
                or parts <= {_PATH, _WEIGHTS}
                or (pending and parts <= {_PATH, _FOLDER})
            ):
                ranks.setdefault(_distance(known[name], new, parts), []).append(name)
        for _, names in sorted(ranks.items()):
            if tied := [name for name in names if self._may_be(name, new, free[name], last, due)]:
                first, ended = tied[0], all(name in self.ended for name in tied)
                alike = all(differences(known[first], known[name]) <= {_PATH, _FOLDER} for name in tied)
                found = _continued(first, known[first], new, free[first])
                if alike or first == due or (ended and pending):
                    return found
                return Match() if ended else found._replace(tied=tuple(tied))
        return Match()

    def replaced(self, new: Identity) -> str:
        """For a new training: an unfinished one in its folder, or a finished one of which it is a repetition."""
        for name, old in reversed(list(self.known.items())):
            parts = differences(old, new)
            alike = parts <= {_PATH, _FOLDER, _WEIGHTS} or (
                _FOLDER not in parts and not parts & old.arguments.keys()
            )
            repeats = alike and (old.source, old.series) == (new.source, new.series)
            in_place = (
                repeats and name > max(self.claimed, default="")
                if name in self.ended
                else _FOLDER not in parts
            )
            if in_place and name not in self.claimed and old.setting == new.setting:
                return name
        return ""

    def _may_be(self, name: str, new: Identity, parts: set[str], last: str, due: str) -> bool:
        old = self.known[name]
        if parts <= {_PATH, _WEIGHTS}:  # unless the script has skipped it for a later one of its kind
            return name > last or not differences(old, self.known[last]) <= parts
        if _FOLDER in parts and parts - {_PATH, _FOLDER, "" if old.series == new.series else _WEIGHTS}:
            return False
        strict, edited = _strict(old, new, parts), old.source != new.source
        if strict and not edited and old.setting == new.setting:
            return False
        others = (differences(old, item) for key, item in self.known.items() if key != name)
        if name == due:  # unless it is the next trial on the same data
            return edited or not any(item & strict and _DATA not in item - parts for item in others)
        return not any(item <= parts or item & strict for item in others)


def _strict(old: Identity, new: Identity, parts: set[str]) -> set[str]:
    return {
        name
        for name in parts & old.arguments.keys()
        if LOOSE not in old.arguments[name] + new.arguments[name]
    }


def _distance(old: Identity, new: Identity, parts: set[str]) -> tuple[int, ...]:
    shared = (-len({*old.weights} & {*new.weights}), -len({*old.hints} & {*new.hints}))
    return (
        len(parts - {_PATH, _FOLDER, _WEIGHTS}),
        _WEIGHTS in parts,
        _FOLDER in parts,
        _PATH in parts,
        *shared,
    )


def _continued(training: str, old: Identity, new: Identity, parts: set[str]) -> Match:
    names = parts & old.arguments.keys()
    if old.source == new.source:
        names = _strict(old, new, parts) | set(filter(_REPORTED.search, names))
    changed = (*sorted(names), *[DATA] * (_SAMPLES in parts and _DATA not in parts))
    by_user = (old.source, old.setting) != (new.source, new.setting)
    drawn = () if by_user else tuple(name for name in changed if name == DATA or name in _SEEDS)
    lost = (*drawn, *[DATA] * (_DATA in parts))
    return Match(training, tuple(name for name in changed if name not in drawn), lost, by_user=by_user)
