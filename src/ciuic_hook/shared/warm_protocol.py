"""What the node agent and the rank proxies share. Commands and replies are JSON files in the hook's folder."""

from __future__ import annotations

import os

VARIABLE = "CIUIC_WARM"  # which processes get a rank proxy
ANY, DIRECT = "any", "direct"  # DIRECT: only the agent's own commands, and ranks below a launcher
KEEPER, WITNESS, TEMPLATE = HELPERS = ("ciuic-keeper", "ciuic-signals", "ciuic-template")  # process names
HOLD, START, RELEASE = "hold", "start", "release"
# The variables whose values differ between generations, or hold the generation's directory.
CHANGING = frozenset(
    f"CIUIC_{name}"
    for name in (
        *("GENERATION", "RANKS", "CHECKPOINT", "MIN_STEP", "MAX_STEP", "SKIP_WINDOWS", "DISK_ONLY"),
        *("FAILED_STEP", "SUSPECT_STEP", "SKIP_STEPS", "TRAINED_S", "FAULTS"),  # of `Retry`
    )
) | {"SLURM_RESTART_COUNT"}


def order_path(folder: str, keeper: int) -> str:
    """SIGCHLD makes the rank proxy read it."""
    return os.path.join(folder, f"keeper-{keeper}.order")


def reply_path(folder: str, keeper: int) -> str:
    return os.path.join(folder, f"keeper-{keeper}.reply")


def coded_reason(code: str, /, **facts: object) -> dict[str, object]:
    """Why a restart is cold, by its code in ciuic's message catalog."""
    return {"code": code, "args": {name: str(value)[:200] for name, value in facts.items()}}
