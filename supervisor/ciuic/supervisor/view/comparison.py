"""What differs between two runs: their speed by phase, their settings, their code and their nodes."""

import os
from pathlib import Path

from ciuic.config.amend import changed_settings
from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.protocol.code import read_code
from ciuic.formats.protocol.speed import PHASES
from ciuic.messages import Message
from ciuic.messages.compose import aside
from ciuic.slurm.submission.identity import settings_of, shown
from ciuic.supervisor.core.messages.ranks import some_ranks
from ciuic.supervisor.view.load import Reading
from ciuic.supervisor.view.outputs import Comparison
from ciuic.supervisor.view.run_view import RunView
from ciuic.supervisor.view.status import speed_output
from ciuic.system.masking import MASK, masker
from ciuic.system.secrets import is_secret

_SAME_RATIO = 1.05  # step times within it count as equal
_Facts = dict[str, object]


def comparison_of(readings: list[Reading], views: list[RunView]) -> Comparison:
    phase, reason = _explanation(views)
    own, other = facts = list(map(_facts, readings, views))
    unknown = [[kind for kind in known if not known[kind]] for known in facts]
    return {
        "reason": reason,
        "phase": phase,
        "runs": [
            {"run": view.run, "speed": speed_output(view), "phases": _phases(view), "unknown": kinds}
            for view, kinds in zip(views, unknown, strict=True)
        ],
        "differences": {kind: _differences(own[kind], other[kind]) for kind in own},
    }


def _phases(view: RunView) -> dict[str, float]:
    """Of the rank that waits least: another rank's waiting would hide the cause."""
    ranks = map(view.speed.phases, view.speed.ranks) if view.speed else ()
    return min(ranks, key=lambda phases: phases["wait"], default={})


def _explanation(views: list[RunView]) -> tuple[str | None, str]:
    """The phase that explains most of the difference in step time, and that in words."""
    if untimed := [it.run for it in views if not it.speed]:
        return None, Message("compare.no_speed", runs=", ".join(untimed))
    timed = [(it.speed, it) for it in views if it.speed]
    (base, fast), (speed, slow) = sorted(timed, key=lambda pair: pair[0].step_s)
    if (ratio := speed.step_s / base.step_s) <= _SAME_RATIO:
        return None, Message("compare.same_speed", share=_SAME_RATIO - 1)
    seconds, phase = max((_phases(slow)[name] - _phases(fast)[name], name) for name in PHASES)
    ranks = [it.rank for it in speed.limit.slow]
    where = aside(Message(f"speed.phase_{phase}"), some_ranks(ranks) if ranks else "")
    return phase, Message("compare.slower", slow=slow.run, fast=fast.run, ratio=ratio, phase=where, s=seconds)


def _facts(reading: Reading, view: RunView) -> dict[str, _Facts]:
    """Empty where nothing is recorded. The local executor only numbers its nodes, so their hosts are named."""
    seen = view.observation
    saved = next(filter(None, (examine(it, deep=False).manifest for it in directories(reading.run))), None)
    hosts = {node: beat.host for node, beat in seen.current_beats.items() if node.isdecimal()}
    names = sorted(hosts.get(node, node) for node in seen.members)
    code, first = _code(reading), reading.events[0].body if reading.events else None
    return {
        "settings": {**settings_of(reading.config), **view.history.hot, "run.name": None},
        "code": {"ciuic": getattr(first, "version", None), **code} if code else {},
        "libraries": {"torch": saved.facts["torch"]} if saved and "torch" in saved.facts else {},
        "nodes": {"names": names, "count": len(names), "ranks": view.world_size or None} if names else {},
    }


def _code(reading: Reading) -> _Facts:
    """Hashes by path, relative to the run, to its working directory or to the built-in trainer's installation."""
    try:
        hashes = read_code(reading.run)
    except (OSError, TypeError, ValueError):
        return {}
    trainer = (Path(path).parent for path in hashes if path.endswith("/ciuic_progress.py"))
    home = reading.config.job.workdir or next(trainer, reading.run.path)
    return {
        path.removeprefix(f"{reading.run.path}/").removeprefix(f"{home}/"): hashes[path] for path in hashes
    }


def _differences(own: _Facts, other: _Facts) -> dict[str, list[str]]:
    mask, found = masker(os.environ), {}
    for item in changed_settings(own, other) if own and other else ():
        values = [mask(shown(value)) for value in (item.before, item.after)]
        name = item.key.removeprefix("job.environment.")
        secret = name != item.key and any(is_secret(name, value) for value in values)
        found[item.key] = [MASK, MASK] if secret else values
    return found
