"""Time from a fault to the next completed optimiser step, ciuic beside torchrun, with the same trainer and model.

    python -P benchmarks/recovery.py              # 10 tries a case; rewrites the table in docs/benchmarks.md
    python -P benchmarks/recovery.py --tries 2 --no-write
    python -P benchmarks/recovery.py --nvrx VENV  # beside ft_launcher too: VENV has `pip install nvidia-resiliency-ext`

The fault is a signal to rank 1 from outside. The clock runs from the signal until the metrics file of a later
generation holds its first row; both launchers are watched through the same file, so neither is favoured.
"""

import argparse
import os
import platform
import shutil
import signal
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.runs import Launched, generations, newest_step, wait
from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.journal.events import Judged
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.evidence import read_evidence

GIVE_UP_S = 60.0
TIMEOUTS = (
    "Without a supervisor a hang ends when a collective times out: by default after 1,800 s in torch with Gloo, "
    "600 s with NCCL and in DeepSpeed."
)
SETTINGS = (*runs.SETTINGS, "precision.dtype=bf16", "checkpoint.interval_steps=5")


@dataclass
class Case:
    """One row of the table: seconds of each try that recovered, and how many were made.

    `looked`: seconds that evidence took before the workers were ended; part of the others.
    """

    name: str
    seconds: list[float] = field(default_factory=list)
    tries: int = 0
    looked: list[float] = field(default_factory=list)
    detected: list[float] = field(default_factory=list)  # fault to verdict, where a journal tells


def settled(run: RunDir, generation: tuple[int, int]) -> bool:
    """The generation has saved a checkpoint of its own and gone 2 steps past it: fair to hit it now."""
    path = generations(run).get(generation)
    saved = [
        found.step
        for entry in directories(run)
        if (found := examine(entry, deep=False)).valid and (found.attempt, found.generation) == generation
    ]
    return path is not None and bool(saved) and newest_step(path) >= max(saved) + 2


def hit(case: Case, launched: Launched, number: signal.Signals) -> bool:
    """One try. Whether the run went on; not when its launcher has given up."""
    run, launcher = launched.run, launched.process
    ready = wait(lambda: bool(generations(run)) and settled(run, max(generations(run))), GIVE_UP_S)
    if not ready:
        return False
    before = max(generations(run))
    case.tries += 1
    pid = launched.rank(1)
    started = time.monotonic()
    os.kill(pid, number)
    wait(lambda: max(generations(run)) > before or launcher.poll() is not None, GIVE_UP_S)
    recovered = max(generations(run)) > before
    if recovered:
        case.seconds.append(time.monotonic() - started)
        print(f"  {case.name}: {case.seconds[-1]:.2f} s", flush=True)
    else:
        print(
            f"  {case.name}: not recovered ({'launcher gave up' if launcher.poll() else f'{GIVE_UP_S:g} s'})",
            flush=True,
        )
    return recovered


# ciuic


def ciuic_cases(
    tries: int, scratch: Path, cases: tuple[tuple[str, signal.Signals, tuple[str, ...]], ...]
) -> list[Case]:
    """Each case is one run that is hit again and again, under one supervisor."""
    found = []
    for index, (name, number, settings) in enumerate(cases):
        case = Case(name=name)
        with runs.supervised(scratch / f"ciuic-{index}", (*SETTINGS, *settings)) as launched:
            run = launched.run
            while case.tries < tries and hit(case, launched, number):
                pass
            case.looked = evidence_times(run)
        told = [event.body for event in JournalReader(run.journal).new() if type(event.body) is Judged]
        case.detected = [body.detected_s for body in told]
        found.append(case)
    return found


def evidence_times(run: RunDir) -> list[float]:
    """Seconds of each look that a restart waited for."""
    found = [
        read_evidence(path.parent, path.stem)
        for path in run.attempts.glob("*/evidence/g[0-9][0-9][0-9][0-9]/*.json")
    ]
    return [item.took_s for item in found if item and item.why == "before the workers are ended"]


# peers


def peer_case(name: str, command: list[str], number: signal.Signals, tries: int, scratch: Path) -> Case:
    """A launcher that restarts its workers itself, launched afresh whenever it gave up."""
    case = Case(name=name)
    short = f"{Path(command[0]).name}-{number.name}"
    for launch in range(1, 2 * tries + 1):
        if case.tries >= tries:
            break
        with runs.under_peer(command, scratch / f"{short}-{launch}", SETTINGS) as launched:
            while case.tries < tries and hit(case, launched, number):
                pass
    return case


def peers(nvrx: Path | None, tries: int) -> list[tuple[str, list[str], signal.Signals]]:
    """(case, command, fault) of the launchers that stand beside ours."""
    found = [("torchrun --max-restarts, SIGKILL", runs.torchrun(tries), signal.SIGKILL)]
    if nvrx is not None:
        command = runs.ft_launcher(nvrx, tries)
        name = f"ft_launcher {runs.version(nvrx, 'nvidia-resiliency-ext')}"
        found += [(f"{name}, {number.name}", command, number) for number in (signal.SIGKILL, signal.SIGSTOP)]
    return found


# the table


def against(case: Case, launcher: str, cases: list[Case]) -> str:
    """The ratio of medians to this launcher's after the same fault; a dash where there is none."""
    fault = case.name.rsplit(", ", 1)[1]
    peer = next((its for its in cases if its.name.startswith(launcher) and its.name.endswith(fault)), None)
    if peer is None or not peer.seconds:
        return "–"
    return f"{statistics.median(case.seconds) / statistics.median(peer.seconds):.2f}"


def table(cases: list[Case], command: str) -> str:
    lines = [
        (
            f"`{command}` on {os.cpu_count()} cores ({platform.machine()}), two ranks on CPU, the model of "
            "`configs/tiny-local.toml` in bf16, a checkpoint every 5 steps. Seconds from the signal to the next completed "
            "optimiser step; ratios of medians, for the same fault."
        ),
        "",
        "| case | recovered | time to detection | median | fastest | slowest | ratio to torchrun | ratio to ft_launcher |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for case in cases:
        counted = f"{len(case.seconds)} of {case.tries}"
        if not case.seconds:
            lines.append(f"| {case.name} | {counted} | – | – | – | – | – | – |")
            continue
        middle = statistics.median(case.seconds)
        seen = f"{statistics.median(case.detected):.1f} s" if case.detected else "–"
        ratios = " | ".join(against(case, peer, cases) for peer in ("torchrun", "ft_launcher"))
        lines.append(
            f"| {case.name} | {counted} | {seen} | {middle:.2f} s | {min(case.seconds):.2f} s "
            f"| {max(case.seconds):.2f} s | {ratios} |"
        )
    looked = [seconds for case in cases for seconds in case.looked]
    if looked:
        took = statistics.median(looked)
        lines += [
            "",
            f"Of a recovery from SIGSTOP, keeping the evidence takes {took:.2f} s (median of {len(looked)}).",
        ]
    lines += [
        "",
        TIMEOUTS,
    ]
    return "\n".join(lines)


def main() -> int:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=10)
    parser.add_argument("--only", default="", help="only cases whose name contains this")
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    parser.add_argument("--nvrx", type=Path, help="environment with nvidia-resiliency-ext: adds ft_launcher")
    options = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-recovery-"))
    cases = (
        ("ciuic in place, SIGKILL", signal.SIGKILL, ()),
        ("ciuic new attempt, SIGKILL", signal.SIGKILL, ("supervisor.in_place_limit=0",)),
        ("ciuic in place, SIGSTOP", signal.SIGSTOP, ()),
    )
    chosen = tuple(case for case in cases if options.only in case[0])
    try:
        found = ciuic_cases(options.tries, scratch, chosen)
        for name, command, number in peers(options.nvrx, options.tries):
            if options.only in name:
                found.append(peer_case(name, command, number, options.tries, scratch))
    finally:
        print(f"logs: {scratch}")
    beside = " --nvrx VENV" if options.nvrx else ""
    text = table(found, f"python -P benchmarks/recovery.py --tries {options.tries}{beside}")
    print(text)
    if not options.no_write:
        put("recovery", text)
        shutil.rmtree(scratch, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
