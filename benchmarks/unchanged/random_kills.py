"""SIGKILL at random moments in a stock Trainer script under `ciuic run -- torchrun`: it must end as if undisturbed.

    python -P benchmarks/unchanged/random_kills.py   # 100 kills; rewrites the table in docs/benchmarks.md
    python -P benchmarks/unchanged/random_kills.py --kills 10 --seed 7 --set checkpoint.memory_interval_steps=0 --no-write

The run has a snapshot after every step. The seed decides the victims and the moments: in a step, in a save, or in the
restart after the previous kill. Exits with 1 if a loss or a final file differs from that of an undisturbed, unsupervised
run (not with --noise), if a resume is not verified, or if a process of the job is left.
"""

import argparse
import filecmp
import os
import platform
import random
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.random_kills import SERVER, command_line, counted
from benchmarks.runs import Supervised, newest_step, rows
from benchmarks.unchanged.stock import MARK, SCRIPT, TORCHRUN, Training, events, warm_starts
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.events import GenerationResumed, GenerationWent
from ciuic_hook.shared.warm_protocol import HELPERS

SETTINGS = (*runs.NO_BUDGET, "checkpoint.memory_interval_steps=1")
VICTIMS = {"rank": 7, "launcher": 1, "other": 2}  # weights
AIMS = {"step": 2, "save": 1, "restart": 1}
INTERVAL = 20  # steps between saves, and between kills on average
SPANS_S = {"step": 0.03, "save": 0.004, "restart": 1.5}  # over which a kill's delay is spread
FILES = ("model.safetensors", "optimizer.pt")
NOISE = "BENCHMARK_NOISE"
ENDED = ("completed", "failed", "cancelled", "paused")


@dataclass(frozen=True, kw_only=True)
class Kill:
    victim: str
    aim: str
    step: int  # that it waits for, unless it aims at the restart after the previous kill
    late: float  # from 0 to 1: how far into the aim's span
    which: int  # picks among the processes


@dataclass(frozen=True, kw_only=True)
class Hit:
    role: str
    during: str  # as seen in the trace and the output folder, whatever the aim was


def plan(count: int, dice: random.Random) -> list[Kill]:
    """One kill in each interval between saves."""
    kills: list[Kill] = []
    for number in range(1, count + 1):
        victim = dice.choices(list(VICTIMS), list(VICTIMS.values()))[0]
        aim = dice.choices(list(AIMS), list(AIMS.values()))[0] if kills else "step"
        step = number * INTERVAL - (0 if aim == "save" else dice.randrange(1, INTERVAL))
        kills.append(
            Kill(victim=victim, aim=aim, step=step, late=dice.random(), which=dice.randrange(1 << 16))
        )
    return kills


def processes(training: Training, launched: Supervised) -> dict[int, str]:
    """The job's processes with their roles. They inherit the run's variable, so orphans are found too."""
    mark, found = f"{MARK}={training.folder}".encode(), {}
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            variables, pid = (path / "environ").read_bytes().split(b"\0"), int(path.name)
            if mark in variables and pid != launched.process.pid:
                found[pid] = role((path / "comm").read_text().strip(), command_line(pid).split("\0"))
    return found


def role(name: str, words: list[str]) -> str:
    if name in HELPERS:
        return name.removeprefix("ciuic-")
    if "-m" in words:
        module = words[words.index("-m") + 1 + ("ciuic.entry" in words)]
        return {
            SERVER: "snapshot server",
            "ciuic.agent": "agent",
            "ciuic.agent.workers.fork_server": "fork server",
        }.get(module, module)
    if TORCHRUN[0] in words:
        return "launcher"
    return "rank" if str(SCRIPT) in words else name


def phase(training: Training) -> str:
    """Trainer writes trainer_state.json last in a save."""
    newest = [rows(path)[-1] for rank in (0, 1) for path in training.starts(rank)[-1:]]
    if not all(command_line(row["pid"]) for row in newest):
        return "restart"
    saved = training.folder / "out" / f"checkpoint-{newest[0]['step']}"
    return "save" if saved.exists() and not (saved / "trainer_state.json").exists() else "step"


def strike(training: Training, launched: Supervised, kill: Kill) -> Hit:
    """If no such victim exists at that moment, the kill waits for one."""

    def reach(step: int, every_s: float) -> None:
        def reached() -> bool:
            return any(newest_step(path) >= step for path in training.starts()[-1:])

        while not runs.wait(reached, 2, every_s):
            if (state := launched.state()) in ENDED or time.monotonic() > deadline:
                raise SystemExit(f"{launched.run.path}: the run is {state} and has not reached step {step}")

    def victims() -> list[int]:
        kinds = {pid: name if name in VICTIMS else "other" for pid, name in alive.items()}
        return sorted(pid for pid, kind in kinds.items() if kind == kill.victim and command_line(pid))

    deadline = time.monotonic() + runs.GIVE_UP_S
    alive: dict[int, str] = {}
    if kill.aim != "restart":
        reach(kill.step - 1, 0.01)
        alive = processes(training, launched)  # in advance: the search takes longer than a save
        reach(kill.step, 0.001)
    if kill.aim == "save":
        runs.wait((training.folder / "out" / f"checkpoint-{kill.step}").exists, 1, 0.0005)
    time.sleep(kill.late * SPANS_S[kill.aim])
    while not (candidates := victims()):
        if time.monotonic() > deadline or launched.state() in ENDED:
            raise SystemExit(f"{launched.run.path}: no process to kill as {kill.victim!r}")
        time.sleep(0.02)
        alive = processes(training, launched)
    pid = candidates[kill.which % len(candidates)]
    runs.send([pid], signal.SIGSTOP)
    hit = Hit(role=alive[pid], during=phase(training))
    runs.send([pid], signal.SIGKILL)
    return hit


def wrong_files(training: Training, reference: Training) -> list[str]:
    last = Path("out", f"checkpoint-{training.steps}")
    _, different, missing = filecmp.cmpfiles(
        training.folder / last, reference.folder / last, FILES, shallow=False
    )
    return [f"{name} differs" for name in different] + [f"{name} is missing" for name in missing]


def trial(kills: Sequence[Kill], folder: Path, settings: Sequence[str] = ()) -> tuple[str, list[str]]:
    """The table, and what is wrong."""
    steps = (len(kills) + 15) * INTERVAL  # training goes on during late kills that restart nothing
    training = Training(folder=folder / "killed", hidden=32, tokens=16, steps=steps, save_steps=INTERVAL)
    with training.supervised((*SETTINGS, *settings)) as launched:
        hits = []
        for number, kill in enumerate(kills, start=1):
            hits.append(hit := strike(training, launched, kill))
            print(f"  {number}: {hit.role}, during a {hit.during}", flush=True)
        launched.until(lambda: launched.state() in ENDED, "the end of the run", 0.5)
        state = launched.state()
        runs.wait(lambda: not processes(training, launched), 10, 0.2)
        left = processes(training, launched)
        runs.send(list(left), signal.SIGKILL)
    reference = replace(training, folder=folder / "undisturbed")
    reference.undisturbed()
    losses, files = training.wrong_losses(reference), wrong_files(training, reference)
    journal, traces = events(launched.run), [rows(path) for path in training.starts()]
    resumed = (body for body in journal if type(body) is GenerationResumed and body.step)
    checks = {body.at: body for body in journal if type(body) is ResumeChecked}.values()
    cells = {
        "killed": counted(hit.role for hit in hits),
        "during a": counted(hit.during for hit in hits),
        "restarts": sum(type(body) is GenerationWent for body in journal) - 1,
        "warm restarts": warm_starts(launched.run),
        "resumed from": counted(body.tier or "unknown" for body in resumed),
        "checks of the resumes": counted(check.result for check in checks),
        "steps repeated": counted(old[-1]["step"] + 1 - new[0]["step"] for old, new in pairwise(traces)),
        "final state": state,
        "steps compared": sum(map(len, traces)),
        "losses that differ": len(losses),
        "final weight and optimizer files": ", ".join(files) or "byte-identical",
        "processes left": len(left),
    }
    wrong = [f"the run is {state}"] if state != "completed" else []
    wrong += [f"{name} {pid} is left" for pid, name in left.items()]
    wrong += [str(check) for check in checks if check.notable or check.unchecked]
    wrong += [] if NOISE in os.environ else [*files, *losses]
    return "\n".join(
        ["| figure | result |", "|---|---|", *(f"| {key} | {cell} |" for key, cell in cells.items())]
    ), wrong


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--set", action="append", default=[], help="a setting of the run; may be repeated")
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    parser.add_argument("--noise", action="store_true", help="vary the gradients' last bits, as a GPU does")
    options = parser.parse_args()
    if options.noise:
        os.environ[NOISE] = "1"
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-random-kills-"))
    print(f"logs: {scratch}", flush=True)
    table, wrong = trial(plan(options.kills, random.Random(options.seed)), scratch, options.set)
    for difference in wrong[:20]:
        print(difference)
    command = f"python -P benchmarks/unchanged/random_kills.py --kills {options.kills} --seed {options.seed}"
    command += "".join(f" --set {shlex.quote(item)}" for item in options.set)
    command += " --noise" * options.noise
    text = f"`{command}` on {os.cpu_count()} cores ({platform.machine()}). Lists give each value with its count.\n\n{table}"
    print(text)
    if not (options.no_write or options.noise):
        put("random_kills_script", text, script="unchanged/random_kills")
        if not wrong:
            shutil.rmtree(scratch, ignore_errors=True)
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
