"""The time to finish, with and without kills, while a stock Trainer fine-tunes a published model.

    python -P benchmarks/real_size.py --nvrx VENV   # about 30 minutes; rewrites the tables in docs/benchmarks.md
    python -P benchmarks/real_size.py --kills 0     # about 10 minutes; only the table without faults
    python -P benchmarks/real_size.py --model tiny --save-steps 40 --each-step --no-write

The jobs take turns (see turns.py), and all times are read from each job's own clock. A job that restarts has the machine
to itself, so that its waits count in full. Each turn wakes all of a job's processes, which costs more than monitoring
does. So on the CPU monitoring is measured side by side, and snapshots against a job that is monitored too.
Exits with 1 if losses differ on the CPU.
"""

import argparse
import math
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import mean, median, stdev

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.lost_time import INTERVAL
from benchmarks.runs import Launched, Supervised, newest_step, rows
from benchmarks.turns import Processes, SideBySide, Turns
from benchmarks.unchanged.lost_time import NVIDIA, PLAIN
from benchmarks.unchanged.stock import SCRIPT, TORCHRUN, Training
from ciuic.formats.snapshots.report import snapshot_report

COMMAND = "python -P benchmarks/real_size.py"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CIUIC, MONITORING, UNSUPERVISED = "ciuic", "ciuic without snapshots", "unsupervised"
ROWS = ("throughput", "restart", "time lost to a kill", "time to finish with kills")
NO_MODEL = 3  # exit code
TURN_S, BLOCKS = 0.05, 8
# Like a GPU's allocator, malloc keeps freed memory. Otherwise page faults make equal jobs differ by a third.
MALLOC = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}
HEAP, BARRIER = "BENCHMARK_HEAP_BYTES", "BENCHMARK_BARRIER"


@dataclass(frozen=True, kw_only=True)
class FineTuning(Training):
    model: Path
    device: str
    hidden: int = 0
    steps: int = 100_000
    ranks: int = 1

    @property
    def script(self) -> list[str]:
        words = (self.folder, self.model, self.device, self.tokens, self.steps, self.save_steps)
        return list(map(str, (SCRIPT.with_name("train_pretrained.py"), *words)))


@dataclass
class Job:
    training: FineTuning
    launched: Launched
    turns: Turns | SideBySide
    kills: list[int]  # the steps after which it is yet to be killed
    restarts_s: list[float] = field(default_factory=list)
    snapshots: dict[int, float] = field(default_factory=dict)  # by step: when it was first seen complete
    others_s: list[float] = field(
        default_factory=list
    )  # CPU time outside the rank, at the first and last step

    @property
    def step(self) -> int:
        return newest_step(starts[-1]) if (starts := self.training.starts()) else 0

    @property
    def ends(self) -> dict[int, float]:
        """When each step was first completed. Step 0 ends when the training begins."""
        found = [row for path in self.training.starts() for row in rows(path)]
        ends = {row["step"]: self.turns.clock(row["time"]) for row in reversed(found)}
        return {0: self.turns.clock(found[0]["time"] - found[0]["seconds"]), **dict(sorted(ends.items()))}

    def take_turn(self) -> None:
        self.turns.run(TURN_S)
        if self.launched.process.poll() is not None:
            raise SystemExit(f"{self.training.folder}: the launcher has ended")
        if isinstance(self.launched, Supervised):
            for report in filter(None, map(snapshot_report, self.launched.beats((1, 1)))):
                self.snapshots.setdefault(report.step, self.turns.clock())
        if self.kills and self.step >= self.kills[0]:
            self._kill()

    def _kill(self) -> None:
        """A restart counts until the first new step begins."""
        del self.kills[0]
        old, killed_s, step_s = self.training.starts()[-1], self.turns.clock(), self.step_s
        os.kill(rows(old)[-1]["pid"], signal.SIGKILL)
        while (new := self.training.starts()[-1]) == old:
            if self.turns.clock() - killed_s > runs.GIVE_UP_S:
                raise SystemExit(f"{self.training.folder}: gave up waiting for a restart")
            self.turns.run(TURN_S)
        self.restarts_s.append(self.turns.clock(rows(new)[0]["time"]) - step_s - killed_s)
        print(f"  {self.training.folder.name}: restart {self.restarts_s[-1]:.1f} s", flush=True)

    @property
    def step_s(self) -> float:
        return median(after - before for before, after in pairwise(self.ends.values()))

    def seconds(self, first: int, last: int) -> float:
        ends = self.ends
        return ends[last] - ends[first]

    def replay_s(self, last: int) -> float:
        """The work since the newest complete snapshot or save, as a mean over all moments up to this step."""
        ends, every = self.ends, self.training.save_steps
        safe = [
            (ends[0], ends[0]),
            *((seen_s, ends[step]) for step, seen_s in self.snapshots.items() if step > 0),
        ]
        safe += [(ends[step + 1] - self.step_s,) * 2 for step in range(every, last, every)]
        moments = (ends[0] + (ends[last] - ends[0]) * (index + 0.5) / 1000 for index in range(1000))
        return mean(now - max(kept_s for seen_s, kept_s in safe if seen_s <= now) for now in moments)

    def has_losses_of(self, reference: "Job") -> bool:
        """Repeated steps included."""
        expected = {row["step"]: row["loss"] for row in rows(reference.training.starts()[0])}
        done = [row for path in self.training.starts() for row in rows(path) if row["step"] in expected]
        return all(row["loss"] == expected[row["step"]] for row in done)


def model_folder(name: str, scratch: Path) -> Path:
    """Local, so that no restart waits for the hub."""
    from huggingface_hub import snapshot_download

    if name == "tiny":
        subprocess.run([sys.executable, SCRIPT.with_name("make_model.py")], cwd=scratch, check=True)
        return scratch / "model"
    if Path(name).is_dir():
        return Path(name).resolve()
    try:
        patterns = ["*.json", "*.safetensors", "*.txt", "*.model"]
        return Path(snapshot_download(name, allow_patterns=patterns, ignore_patterns="*/*"))
    except Exception as error:  # the types depend on the hub's HTTP client
        print(f"{error}\ncannot download {name}: set HF_ENDPOINT, or pass --model FOLDER", file=sys.stderr)
        raise SystemExit(NO_MODEL) from error


def kill_steps(kills: int, interval: int) -> list[int]:
    """One in each save interval, and together spread evenly over its length."""
    return [int(interval * (index + (index + 0.5) / kills)) for index in range(kills)]


def launch(name: str, training: FineTuning, options: argparse.Namespace, stack: ExitStack) -> Launched:
    if name in {CIUIC, MONITORING}:
        settings = [
            *runs.NO_BUDGET,
            "node.interface=lo",
            *["job.gpus_per_node=1"] * (options.device == "cuda"),
        ]
        settings += [*options.set, *["checkpoint.memory=false"] * (name == MONITORING)]
        return stack.enter_context(training.supervised(settings))
    command = [*TORCHRUN[:-1], "1", f"--max-restarts={options.kills}", *training.script]
    if name == NVIDIA:
        command = runs.ft_launcher(options.nvrx, options.kills, training.script)
        command[command.index("--nproc-per-node=2")] = "--nproc-per-node=1"
    return stack.enter_context(training.under(command))


def train(
    base: FineTuning,
    names: list[str],
    steps: int,
    kills: list[int],
    options: argparse.Namespace,
    beside: SideBySide | None = None,
) -> dict[str, Job]:
    jobs: dict[str, Job] = {}
    with ExitStack() as stack:
        stack.callback(lambda: [shutil.rmtree(it, ignore_errors=True) for it in base.folder.glob("*/out")])
        for name in names:
            training = replace(base, folder=base.folder / name.replace(" ", "-"))
            launched = launch(name, training, options, stack)
            turns = beside or Turns(training.folder)
            jobs[name] = Job(training, launched, turns, [] if name == UNSUPERVISED else [*kills])
            stack.callback(turns.release)
        reached = {name: (0, job.turns.clock()) for name, job in jobs.items()}  # a step, and when it was seen
        while running := [name for name in names if reached[name][0] < steps]:
            for name in running:
                (job := jobs[name]).take_turn()
                if (step := job.step) != reached[name][0]:
                    if beside and not 0 < reached[name][0] < step < steps:
                        job.others_s.append(Processes(job.training.folder).cpu_s(beside.ranks))
                    reached[name] = (step, job.turns.clock())
                elif job.turns.clock() - reached[name][1] > runs.GIVE_UP_S:
                    raise SystemExit(f"{job.training.folder}: gave up waiting for step {step + 1}")
    return jobs


def monitor(base: FineTuning, options: argparse.Namespace) -> dict[str, Job]:
    beside, barrier = None, base.folder / "barrier"
    if options.device == "cpu":  # jobs cannot use a GPU at once without delaying each other
        beside, os.environ[BARRIER] = SideBySide(barrier), str(barrier)
    jobs = train(base, [UNSUPERVISED, MONITORING], options.calm_steps, [], options, beside)
    os.environ.pop(BARRIER, None)
    return jobs


def throughput(job: Job, reference: Job, steps: int) -> tuple[float, float]:
    """With the standard error of consecutive blocks of steps."""
    blocks = list(pairwise(steps * index // BLOCKS for index in range(BLOCKS + 1)))
    error = stdev(reference.seconds(*it) / job.seconds(*it) for it in blocks) / math.sqrt(BLOCKS)
    return reference.seconds(0, steps) / job.seconds(0, steps), error


def calm_table(monitored: dict[str, Job], calm: dict[str, Job], steps: int) -> str:
    pairs = {
        "monitoring": (monitored[MONITORING], monitored[UNSUPERVISED]),
        "snapshots": (calm[CIUIC], calm[MONITORING]),
    }
    lines = [f"| {steps} steps without a fault | time without | time with | throughput |", "|---" * 4 + "|"]
    total, errors = 1.0, []
    for name, (job, reference) in pairs.items():
        ratio, error = throughput(job, reference, steps)
        total, errors = total * ratio, [*errors, error]
        times = f"{reference.seconds(0, steps):.1f} s | {job.seconds(0, steps):.1f} s"
        lines.append(f"| {name} | {times} | {ratio:.3f} ± {error:.3f} |")
    lines += [f"| both, as a product | – | – | {total:.3f} ± {math.hypot(*errors):.3f} |", ""]
    taken = ", ".join(str(step) for step in calm[CIUIC].snapshots if step > 0)
    note = f"Snapshots follow steps {taken}."
    if monitored[MONITORING].others_s:
        ours, theirs = (
            (job.others_s[-1] - job.others_s[0]) / job.seconds(1, steps) for job in pairs["monitoring"]
        )
        note += f" The agent and the supervisor use {100 * (ours - theirs):.1f} % of another core."
    return "\n".join([*lines, note])


def kill_table(jobs: dict[str, Job], calm: dict[str, Job], steps: int, calm_steps: int) -> str:
    base_s, found = jobs[UNSUPERVISED].seconds(0, steps), {}
    for name in [name for name in jobs if name != UNSUPERVISED]:
        job, restart_s = jobs[name], mean(jobs[name].restarts_s)
        lost_s = restart_s + calm[CIUIC if name == CIUIC else MONITORING].replay_s(calm_steps)
        found[name] = (job.seconds(0, steps), job.seconds(0, steps) - base_s, restart_s, lost_s)
    ours, *peers = found.values()
    ratios = [ours[index] / min(peer[index] for peer in peers) for index in range(4)]
    head = f"| {steps} steps with {len(jobs[CIUIC].restarts_s)} kills | time to finish | excess | restart "
    lines = [head + "| time lost to a kill |", "|---" * 5 + "|", f"| no kill | {base_s:.1f} s | – | – | – |"]
    lines += [f"| {name} | {' | '.join(f'{it:.1f} s' for it in row)} |" for name, row in found.items()]
    return "\n".join([*lines, f"| ciuic / best peer | {' | '.join(f'{it:.2f}' for it in ratios)} |"])


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", default=MODEL, help="a name on the hub, a folder, or 'tiny'")
    add("--device", choices=("cpu", "cuda"), default="cpu")
    add("--tokens", type=int, default=16, help="in each step")
    add("--save-steps", type=int, default=INTERVAL)
    add("--calm-steps", type=int, help="of the jobs without a fault; default: two save intervals")
    add("--kills", type=int, default=3, help="one in each save interval; 0 leaves those jobs out")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of ciuic")
    add("--nvrx", type=Path, help="environment with nvidia-resiliency-ext: adds ft_launcher")
    add("--each-step", action="store_true", help="print each step's time")
    add("--no-write", action="store_true", help="leave the document alone")
    options = parser.parse_args()
    options.calm_steps = options.calm_steps or 2 * options.save_steps
    if options.calm_steps < BLOCKS:
        parser.error(f"--calm-steps must be at least {BLOCKS}")
    if options.nvrx and not (options.nvrx / "bin" / NVIDIA).exists():
        print(f"{options.nvrx} has no bin/{NVIDIA}, so it is left out", file=sys.stderr)
        options.nvrx = None
    return options


def main() -> int:
    options, scratch = arguments(), Path(tempfile.mkdtemp(prefix="ciuic-real-size-"))
    print(f"logs: {scratch}", flush=True)
    os.environ.update(MALLOC)
    shape = {name: getattr(options, name) for name in ("device", "tokens", "save_steps")}
    base = FineTuning(folder=scratch / "calm", model=model_folder(options.model, scratch), **shape)
    if (options.device, options.model) == ("cpu", MODEL):
        os.environ[HEAP] = str(3 << 30)
    monitored = monitor(replace(base, folder=scratch / "monitored"), options)
    calm = train(base, [MONITORING, CIUIC], options.calm_steps, [], options)
    os.environ.pop(HEAP, None)  # it would lengthen each restart
    tables, groups = [calm_table(monitored, calm, options.calm_steps)], [monitored, calm]
    print(tables[0], flush=True)
    if kills := kill_steps(options.kills, options.save_steps):
        names, steps = [UNSUPERVISED, CIUIC, PLAIN, *[NVIDIA] * bool(options.nvrx)], kills[-1] + 2
        groups.append(jobs := train(replace(base, folder=scratch / "killed"), names, steps, kills, options))
        table = kill_table(jobs, calm, steps, options.calm_steps)
        tables.append(f"{table}\n\nKills follow steps {', '.join(map(str, kills))}.")
    for name, job in (item for group in groups for item in group.items()) if options.each_step else ():
        print(
            f"{name}:", *(f"{step}={b - a:.2f}" for step, (a, b) in enumerate(pairwise(job.ends.values()), 1))
        )
    same = all(
        job.has_losses_of(group.get(UNSUPERVISED, monitored[UNSUPERVISED]))
        for group in groups
        for job in group.values()
    )
    command = re.sub(r"--nvrx[ =]\S+", "--nvrx VENV", " ".join([COMMAND, *sys.argv[1:]]))
    peer = f", {NVIDIA} {runs.version(options.nvrx, 'nvidia-resiliency-ext')}" if options.nvrx else ""
    text = (
        f"`{command.removesuffix(' --each-step')}` on {os.cpu_count()} cores ({platform.machine()}): {options.model} in float32, one rank on "
        f"{options.device.upper()}, {options.tokens} tokens a step, a save every {options.save_steps} steps{peer}. "
        f"The losses of all jobs {'are identical' if same else '**differ**'}."
    )
    print("\n\n".join([text, *tables]))
    without_faults, with_kills = f"{text}\n\n{tables[0]}", f"{text}\n\n{tables[-1]}"
    if not options.no_write:
        put("real_size_calm", without_faults, script="real_size")
    if kills and not options.no_write:
        put("real_size", with_kills)
    return int(options.device == "cpu" and not same)


if __name__ == "__main__":
    sys.exit(main())
