"""What the hook shares with `ciuic_progress`, from this release's file: a project may have an older copy."""
# ruff: noqa: SLF001

import os
import sys
from importlib import util
from types import ModuleType
from typing import TYPE_CHECKING

import ciuic_progress
from ciuic_hook.shared.log import FOLDER


def _load() -> ModuleType:
    spec = util.spec_from_file_location(f"{__name__}_copy", os.path.join(FOLDER, "ciuic_progress.py"))
    if spec is None or spec.loader is None or spec.origin == ciuic_progress.__file__:
        return ciuic_progress
    module = sys.modules[spec.name] = util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    import ciuic_progress as own
else:
    own = _load()

Capability = own._Capability
ProgressRecord = own.ProgressRecord
NullPage = own.NullPage
Phase = own.Phase
StopVote, TrainerEvents = own._StopVote, own._TrainerEvents
default_store, offer, step_on = own._default_store, own._offer, own._step_on
