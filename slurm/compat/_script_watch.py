"""Adds the released attributes of `ScriptWatch` that are now part of its `state` or its `signals`."""

from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any

from slurm.agent._custom.ranks.state import ScriptPhase, phase_of
from slurm.agent._custom.ranks.watch import ScriptWatch


def _set_state(name: str, watch: ScriptWatch, value: Any) -> None:
    """Bypasses `transition`, since an assignment could also take a flag back. An outcome outranks a failure."""
    state = watch.state
    if name == "failed":
        phase = ScriptPhase.FAILED if value else ScriptPhase.RUNNING
        name, value = "phase", phase if state.outcome is None else state.phase
    elif name == "outcome":
        phase = ScriptPhase.FAILED if state.failed else ScriptPhase.RUNNING
        name, value = "phase", phase if value is None else phase_of(value)
    watch._state = replace(state, **{name: value})  # noqa: SLF001


def _set_signals(name: str, watch: ScriptWatch, value: object) -> None:
    setattr(watch.signals, name, value)


for _name in ("outcome", "failed", "must_end", "killed", "saving", "script_saves", "saved", "cut_off"):
    setattr(ScriptWatch, _name, property(attrgetter(f"state.{_name}"), partial(_set_state, _name)))
for _name in ("signalled", "deaf", "exit_saved"):
    setattr(ScriptWatch, _name, property(attrgetter(f"signals.{_name}"), partial(_set_signals, _name)))
