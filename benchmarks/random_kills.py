"""SIGKILL of ranks, snapshot servers and whole nodes at random moments: no resume may differ from an undisturbed run.

    python -P benchmarks/random_kills.py             # 100 kills; rewrites the tables in docs/benchmarks.md
    python -P benchmarks/random_kills.py --kills 10 --zero 3 --seed 7 --no-write

Each ZeRO stage is one run under a supervisor, with two spare nodes and a snapshot after every step. The seed decides the
victims and the moments, and which kills wait for a snapshot, a replication or a restore, as kill_probe.py shows them.
The run is then paused, and compared with one that trains as far without snapshots or faults. Exits with 1 on a difference.
"""

import argparse
import json
import os
import platform
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.runs import Generation, Supervised, generations, newest_step, rows
from ciuic.agent.workers.progress_records import pages_of
from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import read_control
from ciuic.slurm.scheduler.queue import read_beats
from ciuic.states import ControlPhase
from ciuic_progress import ProgressRecord

SERVER = "ciuic.agent.snapshots.server"
SHAPES = {1: (3, 1), 2: (2, 2), 3: (2, 1)}  # ZeRO stage → nodes, ranks on each
VICTIMS = {"rank": 3, "server": 1, "node": 1}  # weights
PHASES = ("snapshot", "replication", "restore")
COMPARED = ("loss", "grad_norm", "positions", "tokens")
SETTINGS = (
    *runs.SETTINGS,
    *runs.NO_BUDGET,
    "schedule.kind=constant",  # the same rates whatever the length of the run
    "batch.sequence_length=32",
    "batch.micro_batch_size=2",
    "checkpoint.interval_steps=10",
)
PATIENCE = 5  # steps for which a kill waits for its phase


@dataclass(frozen=True, kw_only=True)
class Kill:
    victim: str
    aim: str  # one of PHASES, or "" for any moment
    steps: int  # of training before it, unless it aims at the restore after the previous kill
    late: float  # from 0 to 1: how far into the step or the phase
    which: int  # picks among the nodes and ranks


@dataclass(frozen=True, kw_only=True)
class Hit:
    victim: str
    generation: Generation
    phases: frozenset[str]  # in progress on the victim's node


@dataclass(frozen=True, kw_only=True)
class Resume:
    after: str  # the worst that happened since the last completed step
    tier: str
    repeated: int


@dataclass(frozen=True, kw_only=True)
class Outcome:
    hits: list[Hit]
    resumes: list[Resume]
    steps: int  # compared, with the repeated ones
    differences: list[str]


def plan(count: int, dice: random.Random) -> list[Kill]:
    """A server's death restarts nothing, so a kill that does follows it."""
    kills: list[Kill] = []
    while len(kills) < count:
        restarting = bool(kills) and kills[-1].victim != "server"
        victim = dice.choices(list(VICTIMS), list(VICTIMS.values()))[0]
        aim = dice.choice(("", *PHASES))
        if restarting or (victim != "server" and aim != "restore"):
            steps, late, which = dice.randint(1, 4), dice.random(), dice.randrange(1 << 16)
            kills.append(Kill(victim=victim, aim=aim, steps=steps, late=late, which=which))
    return kills


# killing


@dataclass(frozen=True, kw_only=True)
class Node:
    processes: list[int]
    ranks: list[int]
    servers: list[int]

    def victims(self, kill: Kill, seen: int) -> list[int]:
        """`seen`: the process that was caught in the phase."""
        if kill.victim == "node":
            return self.processes
        if kill.victim == "server":
            return self.servers
        return [seen if seen in self.ranks else self.ranks[kill.which // 16 % len(self.ranks)]]


def command_line(pid: int) -> str:
    """Empty for a process that has ended."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text()
    return ""


def members(run: RunDir, attempt: int) -> Iterator[Node]:
    """The nodes that have live ranks and a live server."""
    for beat in read_beats(run, attempt):
        if run.run_id not in command_line(beat.pid):
            continue
        alive = {pid: line for pid in (beat.pid, *runs.children(beat.pid)) if (line := command_line(pid))}
        ranks = []
        for _, path in pages_of(run, attempt, beat.node):
            with suppress(OSError, ValueError), closing(ProgressRecord(path)) as page:
                ranks += alive.keys() & {page.read().pid}
        servers = [pid for pid, line in alive.items() if SERVER in line]
        if ranks and servers:
            yield Node(processes=list(alive), ranks=ranks, servers=servers)


class Killer:
    def __init__(self, launched: Supervised, markers: Path) -> None:
        self.launched, self.run, self.markers = launched, launched.run, markers
        self.ended: Generation = (0, 0)  # the newest that a kill has ended

    def steps(self) -> int:
        """Completed since the last kill that ended a generation."""
        return sum(len(rows(path)) for key, path in generations(self.run).items() if key > self.ended)

    def marked(self) -> set[str]:
        return {path.name for path in self.markers.iterdir()}

    def train(self, steps: int) -> None:
        wanted = self.steps() + steps
        self.launched.until(lambda: self.steps() >= wanted, f"steps after generation {self.ended}", 0.025)

    def catch(self, kill: Kill) -> int:
        """Stop a process within the phase, and return its pid; 0 if the phase does not come."""
        old, last = self.marked(), self.steps() + (1 if kill.aim == "restore" else PATIENCE)
        deadline = time.monotonic() + runs.GIVE_UP_S
        while self.steps() < last and time.monotonic() < deadline:
            for _ in range(20):
                time.sleep(0.001)
                for name in sorted(self.marked() - old):
                    phase, pid, _ = name.split("-")
                    if phase != kill.aim:
                        continue
                    old.add(name)
                    time.sleep(0.002 * kill.late)
                    runs.send([int(pid)], signal.SIGSTOP)
                    if (self.markers / name).exists():
                        return int(pid)
                    runs.send([int(pid)], signal.SIGCONT)
        return 0

    def kill(self, kill: Kill) -> Hit:
        if kill.aim == "restore":  # that of the next generation, not of a survivor of the last kill
            self.launched.until(self._restarted, "the next generation", 0.005)
        else:
            self.train(kill.steps)
        if not kill.aim:
            time.sleep(kill.late * rows(max(generations(self.run).items())[1])[-1]["step_s"])
        seen = self.catch(kill) if kill.aim else 0
        try:
            hit = self._strike(kill, seen)
        finally:
            runs.send([seen] if seen else [], signal.SIGCONT)
        while hit is None:  # no rank was alive
            self.train(1)
            hit = self._strike(kill, 0)
        if kill.victim != "server":
            self.ended = hit.generation
        return hit

    def _restarted(self) -> bool:
        """While a restart in place is prepared, the old generation's ranks may still be alive."""
        control = read_control(self.run)
        return control.at > self.ended and (control.phase is ControlPhase.GO or control.generation == 1)

    def _strike(self, kill: Kill, seen: int) -> Hit | None:
        generation = read_control(self.run).at
        nodes = list(members(self.run, generation[0]))
        if not nodes:
            return None
        node = next((node for node in nodes if seen in node.processes), nodes[kill.which % len(nodes)])
        victims = node.victims(kill, seen)
        runs.send(victims, signal.SIGSTOP)
        marked = [name.split("-") for name in self.marked()]
        runs.send(victims, signal.SIGKILL)
        phases = frozenset(phase for phase, pid, _ in marked if int(pid) in node.processes)
        return Hit(victim=kill.victim, generation=generation, phases=phases)


# comparing


def tensors(value: Any, name: str) -> Iterator[tuple[str, bytes]]:
    if hasattr(value, "numpy"):
        yield name, value.detach().numpy().tobytes()
    elif isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from tensors(item, f"{name}/{key}")


def final_state(run: RunDir, step: int) -> dict[str, bytes]:
    """Every tensor of the checkpoint of this step: weights, optimizer and random generators."""
    from ciuic.trainer.runtime.safe_load import safe_load

    saved = (found for entry in directories(run) if (found := examine(entry, deep=True)).valid)
    path = next((found.path for found in saved if found.step == step), None)
    if path is None:
        raise SystemExit(f"{run.path} has no checkpoint of step {step}")
    return {name: data for file in path.glob("*.pt") for name, data in tensors(safe_load(file), file.name)}


def differences(run: RunDir, reference: RunDir, last: int) -> list[str]:
    (undisturbed,) = generations(reference).values()
    expected = {row["step"]: row for row in rows(undisturbed)}
    done = [(key, row) for key, path in sorted(generations(run).items()) for row in rows(path)]
    found = [
        f"generation {key}, step {row['step']}: {name} is {row[name]}, not {expected[row['step']][name]}"
        for key, row in done
        for name in COMPARED
        if row[name] != expected[row["step"]][name]
    ]
    found += [
        f"step {step} is missing" for step in sorted(expected.keys() - {row["step"] for _, row in done})
    ]
    ours, theirs = final_state(run, last), final_state(reference, last)
    names = sorted(ours.keys() | theirs.keys())
    return found + [f"final {name} differs" for name in names if ours.get(name) != theirs.get(name)]


def resumes(run: RunDir, hits: list[Hit]) -> Iterator[Resume]:
    """Those that led to a completed step."""
    for (before, old), (after, _) in pairwise(sorted(generations(run).items())):
        record = json.loads(run.attempt(after[0]).resume(after[1]).read_text())
        killed = [hit.victim for hit in hits if before <= hit.generation < after]
        # A server that dies during a restore does not end the generation, but decides where it resumes.
        restoring = (hit for hit in hits if hit.generation == after and "restore" in hit.phases)
        killed += [hit.victim for hit in restoring if hit.victim == "server"]
        if after[0] != before[0]:
            worst = "no spare left: new job"
        elif len(killed) > 1 and set(killed) != {"rank"}:
            worst = "server or node, and another kill"
        else:
            worst = "node" if "node" in killed else "server" if "server" in killed else "ranks"
        yield Resume(after=worst, tier=record["tier"] or "step 0", repeated=newest_step(old) - record["step"])


def trial(stage: int, kills: Sequence[Kill], folder: Path, extra: Sequence[str] = ()) -> Outcome:
    nodes, ranks = SHAPES[stage]
    shape = (
        f"job.nodes={nodes}",
        f"job.ranks_per_node={ranks}",
        f"batch.global_batch_size={2 * nodes * ranks}",
    )
    settings = (*SETTINGS, f"deepspeed.zero_stage={stage}", *shape, *extra)
    markers = folder / "phases"
    markers.mkdir(parents=True)
    probes = {
        word: f"from benchmarks import kill_probe; kill_probe.{name}({str(markers)!r})"
        for word, name in (("ciuic.trainer.preload", "in_worker"), (SERVER, "in_server"))
    }
    disturbed = (*settings, "job.spare_nodes=2", "checkpoint.memory_interval_steps=1")
    with runs.supervised(folder / "killed", disturbed, probes) as launched:
        killer, hits = Killer(launched, markers), []
        for kill in kills:
            hits.append(hit := killer.kill(kill))
            print(
                f"  ZeRO {stage}, generation {hit.generation}: {hit.victim} {sorted(hit.phases)}", flush=True
            )
        killer.train(3)
        *_, (_, current) = sorted(generations(launched.run).items())
        highest = max(map(newest_step, generations(launched.run).values()))  # a fallback to disk goes back
        launched.until(lambda: newest_step(current) >= highest, f"step {highest}")
        launched.command("pause")
        launched.until(lambda: launched.state() == "paused", "the pause", 0.2)
    run = launched.run
    last = max(map(newest_step, generations(run).values()))
    undisturbed = (*settings, f"run.steps={last}", "checkpoint.memory=false")
    with runs.supervised(folder / "undisturbed", undisturbed) as reference:
        reference.until(lambda: reference.state() == "completed", "the undisturbed run", 0.2)
    return Outcome(
        hits=hits,
        resumes=list(resumes(run, hits)),
        steps=sum(len(rows(path)) for path in generations(run).values()),
        differences=differences(run, reference.run, last),
    )


# the tables


def counted(values: Iterator[Any]) -> str:
    return ", ".join(f"{value}: {count}" for value, count in sorted(Counter(values).items()))


def table(outcomes: dict[int, Outcome], command: str) -> str:
    lines = [
        f"`{command}` on {os.cpu_count()} cores ({platform.machine()}). Lists give each value with its count.",
        "",
        "| ZeRO | nodes × ranks | killed | during snapshot | replication | restore | steps compared | differences |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for stage, found in outcomes.items():
        during = " | ".join(str(sum(phase in hit.phases for hit in found.hits)) for phase in PHASES)
        lines.append(
            f"| {stage} | {SHAPES[stage][0]} × {SHAPES[stage][1]} | {counted(hit.victim for hit in found.hits)} "
            f"| {during} | {found.steps} | {len(found.differences)} |"
        )
    lines += ["", "| killed before a resume | resumed from | steps repeated |", "|---|---|---|"]
    resumed = [resume for found in outcomes.values() for resume in found.resumes]
    for after, _ in Counter(resume.after for resume in resumed).most_common():
        these = [resume for resume in resumed if resume.after == after]
        tiers, repeated = counted(item.tier for item in these), counted(item.repeated for item in these)
        lines.append(f"| {after} | {tiers} | {repeated} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=100, help="in all, shared among the stages")
    parser.add_argument(
        "--zero", type=int, choices=SHAPES, action="append", help="only this stage; may be repeated"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--no-write", action="store_true", help="print the tables, leave the document alone")
    options = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-random-kills-"))
    print(f"logs: {scratch}", flush=True)
    stages, outcomes = options.zero or list(SHAPES), {}
    for index, stage in enumerate(stages):
        kills = plan(len(range(index, options.kills, len(stages))), random.Random(f"{options.seed} {stage}"))
        outcomes[stage] = trial(stage, kills, scratch / f"zero-{stage}")
        for difference in outcomes[stage].differences[:20]:
            print(f"ZeRO {stage}: {difference}", flush=True)
    only = "".join(f" --zero {stage}" for stage in options.zero or ())
    command = f"python -P benchmarks/random_kills.py --kills {options.kills} --seed {options.seed}{only}"
    text = table(outcomes, command)
    print(text)
    wrong = any(found.differences for found in outcomes.values())
    if not options.no_write:
        put("random_kills", text)
        if not wrong:
            shutil.rmtree(scratch, ignore_errors=True)
    return int(wrong)


if __name__ == "__main__":
    sys.exit(main())
