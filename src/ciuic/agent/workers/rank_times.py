"""Turns a rank's running totals into means per step."""

import json
import math
from collections import Counter, deque
from collections.abc import Mapping
from pathlib import Path

from ciuic.formats.protocol.speed import APART, COMPUTE, GROUPS, PHASES, Details, total
from ciuic_hook.shared.measuring.stopwatch import LONG, SUFFIX

Totals = Mapping[str, float]
_WINDOW_S, _WINDOW_STEPS = 30.0, 16  # at least
_MARK_S = 2.5
_FEWEST = 3
_GROWN = 0.1  # of the fastest steps' time


def read_totals(page: Path) -> Totals | None:
    """What the rank's stopwatch has written last."""
    try:
        totals: Totals = json.loads(Path(f"{page}{SUFFIX}").read_bytes().partition(b"\n")[0])
    except (OSError, ValueError):
        return None
    return totals


class RankTimes:
    """A sliding window over one rank's time totals. It starts anew when the step count falls."""

    def __init__(self) -> None:
        self._marks: deque[Counter[str]] = deque([Counter()])
        self._newest: Counter[str] = Counter()
        self._fastest: dict[str, float] = {}

    def add(self, totals: Totals) -> None:
        newest: Counter[str] = Counter(totals)
        if newest["steps"] < self._newest["steps"]:  # the program's next training
            self._marks, self._fastest = deque([Counter()]), {}
        marks, self._newest = self._marks, newest
        if newest["elapsed"] - marks[-1]["elapsed"] >= _MARK_S:
            marks.append(newest)
        while (
            len(marks) > 1
            and newest["elapsed"] - marks[1]["elapsed"] >= _WINDOW_S
            and newest["timed"] - marks[1]["timed"] >= _WINDOW_STEPS
        ):
            marks.popleft()

    def means(self, *, whole: bool = False) -> tuple[dict[str, float], str]:
        """`spent` and `details` of the recent steps, or of all. Empty while there are too few."""
        newest = self._newest
        first: Counter[str] = Counter() if whole else self._marks[0]
        steps, timed = newest["steps"] - first["steps"], newest["timed"] - first["timed"]
        if min(steps, timed) < _FEWEST:
            return {}, ""
        mean = Counter({name: (newest[name] - first[name]) / timed for name in newest})
        spent = {name: newest[name] / newest["steps"] if name in APART else mean[name] for name in PHASES}
        for name, long in LONG.items():
            spent[name] += (newest[long] - first[long]) / steps
        apart_s = (total(newest, APART) - total(first, APART)) / steps

        def deviation(squares: str, *parts: str) -> float:
            return math.sqrt(max(0.0, mean[squares] - total(mean, parts) ** 2))

        details = Details(
            step_s=(newest["elapsed"] - first["elapsed"]) / steps - apart_s + total(spent, APART),
            apart_s=apart_s,
            timed=timed,
            data_sd=deviation("data2", "data"),
            work_sd=deviation("work2", *COMPUTE, "other"),
            size_sd=deviation("size2", "size"),
            loader=1 + newest.get("workers", -1),
            token_s=newest["flops"] / newest["peak"] if newest["peak"] else 0.0,
            grown=self._grown(spent),
            steps=newest["steps"],
            total_s=round(newest["elapsed"] - total(newest, APART), 3),
            **{name: mean[name] for name in ("size", "samples", "tokens")},
            **{name: newest[name] for name in ("calls", "overlapped", "host_clock", "stage")},
        )
        return {name: round(value, 5) for name, value in spent.items() if value >= 1e-5}, details.packed()

    def _grown(self, spent: Totals) -> int:
        now = {name: total(spent, phases) for name, phases in GROUPS.items()}
        if not self._fastest or sum(now.values()) <= sum(self._fastest.values()):
            self._fastest = now
        growth = [now[name] - self._fastest[name] for name in GROUPS]
        return 1 + growth.index(max(growth)) if sum(growth) > _GROWN * sum(self._fastest.values()) else 0
