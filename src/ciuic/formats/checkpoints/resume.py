"""Writes where a generation has resumed, and what the checks of that resume have found."""

import hashlib
import json
from dataclasses import asdict
from typing import Any

from ciuic.formats.decoding import from_json
from ciuic.formats.layout import RunDir
from ciuic.messages import with_codes
from ciuic.system import files
from ciuic_hook.shared.verification.result import Check


def record_resume(
    run: RunDir, attempt: int, generation: int, /, *, step: int, path: str, **facts: Any
) -> bool:
    """False if the generation has its record already. `facts`, such as `tier` and `fallback`, may be messages."""
    target = run.attempt(attempt).resume(generation)
    record = with_codes({"version": 1, "step": step, "path": path, **facts})
    return not target.exists() and files.create_json(target, record)


def record_check(run: RunDir, attempt: int, generation: int, check: Check) -> None:
    """The file is named by the findings, so all ranks and trainings that find the same share one."""
    if check.step > 0 or check.lost:
        digest = hashlib.sha256(json.dumps({**asdict(check), "step": 0}).encode()).hexdigest()[:16]
        target = run.attempt(attempt).path / f"check-g{generation:04d}-{digest}.json"
        if not target.exists():
            files.create_file(target, json.dumps({"version": 1, **asdict(check)}).encode())


def check_from(record: dict[str, Any]) -> Check | None:
    """None if it is malformed. Keys of a later version are ignored."""
    try:
        return from_json(Check, {"step": 0, **record})
    except ValueError:
        return None
