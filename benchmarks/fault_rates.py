"""The time to finish a long job by the rate of its faults, simulated from costs that other benchmarks have measured."""

import argparse
import math
import random
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put
from ciuic_hook.shared.snapshots.pace import snapshot_interval

DAY_S = 86400.0
RATES = {"20 min": 1200.0, "3 h": 10800.0, "1 day": DAY_S, "never": math.inf}
_WORK_S, _RUNS = 3 * DAY_S, 200


@dataclass(frozen=True, kw_only=True)
class Launcher:
    step_s: float
    restart_s: float
    monitoring: float = 0.0  # share of the time
    snapshot_s: float = 0.0  # 0: it takes none


def finish(launcher: Launcher, save_s: float, mtbf_s: float, seed: int) -> float:
    """Relative to a run without faults or supervision. Faults arrive at random while it trains."""
    draw, cost_s = random.Random(seed), launcher.snapshot_s
    kept_s = total_s = trained_s = 0.0
    faults, left_s = 0, draw.expovariate(1) * mtbf_s
    while kept_s < _WORK_S:
        work_s, pause_s = save_s - kept_s % save_s, 0.0
        period_s = launcher.step_s * snapshot_interval(cost_s, launcher.step_s, trained_s, faults, 0.0)
        if cost_s and period_s < work_s:
            work_s, pause_s = period_s, cost_s
        spent_s = min(left_s, work_s * (1 + launcher.monitoring) + pause_s)
        total_s, trained_s, left_s = total_s + spent_s, trained_s + spent_s, left_s - spent_s
        if left_s:
            kept_s = round(kept_s + work_s, 6)
        else:
            total_s, faults, left_s = total_s + launcher.restart_s, faults + 1, draw.expovariate(1) * mtbf_s
    return total_s / kept_s


def table(launchers: dict[str, Launcher], saves_s: list[int]) -> str:
    lines = [f"| a save every | launcher | {' | '.join(RATES)} |", "|---" * (2 + len(RATES)) + "|"]
    for save_s in saves_s:
        for name, launcher in launchers.items():
            found = (mean(finish(launcher, save_s, it, n) for n in range(_RUNS)) for it in RATES.values())
            lines.append(f"| {save_s / 60:.0f} min | {name} | {' | '.join(f'{it:.3f}' for it in found)} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("step", "snapshot", "restart", "plain-restart"):
        parser.add_argument(f"--{name}", type=float, required=True, help="seconds")
    parser.add_argument("--monitoring", type=float, required=True, help="share of the time")
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    given = parser.parse_args()
    plain = Launcher(step_s=given.step, restart_s=given.plain_restart)
    ours = replace(plain, restart_s=given.restart, monitoring=given.monitoring, snapshot_s=given.snapshot)
    text = table({"plain restart": plain, "ciuic": ours}, [120, 1800])
    print(text := f"`python -P benchmarks/fault_rates.py {' '.join(sys.argv[1:])}`\n\n{text}")
    if not given.no_write:
        put("fault_rates", text)


if __name__ == "__main__":
    main()
