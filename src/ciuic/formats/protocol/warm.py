"""What an agent's heartbeat says about a warm restart."""

from collections.abc import Mapping
from typing import Any

from ciuic.messages import restore_codes, with_codes

COLD = "cold"  # in a heartbeat's health


def cold_report(generation: int, reason: str) -> dict[str, Any]:
    return with_codes({"generation": generation, "reason": reason})


def cold_reason(health: Mapping[str, Any], generation: int) -> str:
    """Why this node cannot start the generation warm; empty if it has not said so."""
    report = health.get(COLD, {})
    return restore_codes(report)["reason"] if report.get("generation") == generation else ""
