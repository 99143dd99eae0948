"""What `ciuic_progress.keep` calls. Projects have copies of that file, so this module and function keep their names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ciuic_hook.adapters.keep.loop import Loop
from ciuic_hook.resume.run_context import current_context
from ciuic_hook.shared.log import attempt


def open_loop(objects: Mapping[str, Any], folder: str, save_steps: int) -> Loop | None:
    """None if no agent takes this process's reports."""
    job = attempt("resuming", current_context)
    return None if job is None else Loop(job, objects, folder, save_steps)
