"""Time from a fault until the step reached before it is passed again, and the steps repeated: ciuic and its peers.

    python -P benchmarks/lost_time.py --nvrx VENV   # VENV has nvidia-resiliency-ext; rewrites the table in docs/benchmarks.md
    python -P benchmarks/lost_time.py --tries 2 --only killed --no-write

All train configs/tiny-local.toml as it is shipped, with a disk checkpoint every 100 steps. The interval after the first
checkpoint is divided into as many equal parts as there are tries, and one fault falls at a random moment in each, so
that a few tries represent the whole interval. All launchers get the same moments, timed through the metrics files.
"""

import argparse
import os
import platform
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean, median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.runs import Launched, generations, newest_step, rows

INTERVAL = 100
SETTINGS = (*runs.SETTINGS, *runs.NO_BUDGET, f"checkpoint.interval_steps={INTERVAL}")
KILLED, FROZEN, LOST = "rank killed", "rank frozen", "node lost, with a spare"


@dataclass(frozen=True, kw_only=True)
class Case:
    fault: str
    launcher: str
    start: Callable[[Path], AbstractContextManager[Launched]]
    when: tuple[float, ...]


@dataclass(frozen=True, kw_only=True)
class Loss:
    """What one fault cost."""

    restart_s: float  # until the first completed step
    replay_s: float  # from there until a step that had not been completed before
    repeated: int
    step_s: float  # before the fault, with everything that happens between steps

    @property
    def total_s(self) -> float:
        return self.restart_s + self.replay_s


def moments(tries: int, seed: int) -> list[float]:
    """When the faults fall, in completed steps: 130.5 is halfway through step 131."""
    dice = random.Random(seed)
    return [INTERVAL * (1 + (part + dice.random()) / tries) for part in range(tries)]


def cases(nvrx: Path | None, when: tuple[float, ...]) -> list[Case]:
    def ours(fault: str, *settings: str, name: str = "ciuic", when: tuple[float, ...] = when) -> Case:
        start = partial(
            runs.supervised, settings=(*SETTINGS, "checkpoint.memory_interval_steps=1", *settings)
        )
        return Case(fault=fault, launcher=name, start=start, when=when)

    def peer(fault: str, name: str, command: list[str]) -> Case:
        return Case(
            fault=fault, launcher=name, start=partial(runs.under_peer, command, settings=SETTINGS), when=when
        )

    found = [
        ours(KILLED),
        ours(KILLED, "supervisor.in_place_limit=0", name="ciuic, in a new job"),
        peer(KILLED, "torchrun", runs.torchrun(len(when))),
        ours(FROZEN),
    ]
    if nvrx is not None:
        name = f"ft_launcher {runs.version(nvrx, 'nvidia-resiliency-ext')}"
        found += [peer(fault, name, runs.ft_launcher(nvrx, len(when))) for fault in (KILLED, FROZEN)]
    # No peer needs a disk checkpoint here, so these faults come early, a few steps apart.
    early = tuple(4 * number + moment % 1 for number, moment in enumerate(when, start=1))
    found.append(
        ours(LOST, "job.nodes=2", "job.ranks_per_node=1", f"job.spare_nodes={len(when)}", when=early)
    )
    return sorted(found, key=lambda case: (KILLED, FROZEN, LOST).index(case.fault))


def aim(launched: Launched, fault: str) -> Callable[[], None]:
    """The fault, ready to be applied to rank 1 or its node."""
    if fault == LOST:
        return partial(runs.kill_together, launched.node(1))
    return partial(os.kill, launched.rank(1), signal.SIGKILL if fault == KILLED else signal.SIGSTOP)


def one_fault(launched: Launched, fault: str, moment: float) -> Loss:
    run = launched.run
    began = launched.until(lambda: generations(run), "the first step")
    before, old = max(generations(run).items())
    first = newest_step(old)
    apply = aim(launched, fault)
    step = max(int(moment), first + 1)
    step_s = (launched.until(lambda: newest_step(old) >= step, f"step {step}") - began) / (step - first)
    time.sleep(moment % 1 * step_s)
    started = time.monotonic()
    apply()
    restarted = launched.until(lambda: max(generations(run)) > before, "a restart")
    new, reached = max(generations(run).items())[1], newest_step(old)
    passed = launched.until(lambda: newest_step(new) > reached, f"step {reached + 1}")
    return Loss(
        restart_s=restarted - started,
        replay_s=passed - restarted,
        repeated=reached + 1 - rows(new)[0]["step"],
        step_s=step_s,
    )


def measure(case: Case, path: Path) -> list[Loss]:
    """Fewer than the case has faults, if a peer has not recovered from one."""
    found = []
    with case.start(path) as launched:
        for moment in case.when:
            try:
                found.append(one_fault(launched, case.fault, moment))
            except SystemExit:
                if case.launcher.startswith("ciuic"):
                    raise
                break
            print(f"  {case.fault}, {case.launcher}, after step {int(moment)}: {found[-1]}", flush=True)
    return found


def row(case: Case, losses: list[Loss], peer: list[Loss] | None) -> str:
    if len(losses) < len(case.when):
        return f"| {case.fault} | {case.launcher} | – | – | no recovery from fault {len(losses) + 1} | – | – | – |"
    totals, repeated = [loss.total_s for loss in losses], [loss.repeated for loss in losses]
    ratio = f"{mean(totals) / mean(loss.total_s for loss in peer):.3f}" if peer else "–"
    return (
        f"| {case.fault} | {case.launcher} | {median(loss.step_s for loss in losses):.3f} s "
        f"| {mean(repeated):.1f} ({max(repeated)}) | {mean(loss.restart_s for loss in losses):.2f} s "
        f"| {mean(loss.replay_s for loss in losses):.2f} s | {mean(totals):.2f} s ({max(totals):.2f}) | {ratio} |"
    )


def table(found: dict[Case, list[Loss]], when: list[float], command: str) -> str:
    peers = {case.fault: losses for case, losses in found.items() if case.launcher.startswith("ft_")}
    steps = ", ".join(str(int(moment)) for moment in when)
    return "\n".join(
        [
            (
                f"`{command}` on {os.cpu_count()} cores ({platform.machine()}): two ranks on CPU, a disk checkpoint "
                f"every {INTERVAL} steps, compared faults after steps {steps}. Means, with the maximum in parentheses."
            ),
            "",
            "| fault | launcher | step | steps repeated | restart | replay | time lost | ratio to ft_launcher |",
            "|---|---|---|---|---|---|---|---|",
            *(row(case, losses, peers.get(case.fault)) for case, losses in found.items()),
        ]
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=4, help="faults in each case")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", default="", help='only rows whose "FAULT, LAUNCHER" contains this')
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    parser.add_argument("--nvrx", type=Path, help="environment with nvidia-resiliency-ext: adds ft_launcher")
    options = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-lost-time-"))
    print(f"logs: {scratch}", flush=True)
    when = moments(options.tries, options.seed)
    found = {
        case: measure(case, scratch / f"case-{index}")
        for index, case in enumerate(cases(options.nvrx, tuple(when)))
        if options.only in f"{case.fault}, {case.launcher}"
    }
    command = f"python -P benchmarks/lost_time.py --tries {options.tries} --seed {options.seed}"
    text = table(found, when, command + (" --nvrx VENV" if options.nvrx else ""))
    print(text)
    if not options.no_write:
        put("lost_time", text)
        shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
