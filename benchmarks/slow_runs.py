"""Whether ciuic and TraceML name the cause of a slow run, and what watching costs. Needs root and two idle cores.

    python -P benchmarks/slow_runs.py [--part causes|smallest|overhead] [--seed 0] [--cases 40] [--only ciuic|traceml]

causes    Seeded cases with two ranks: a plain DDP loop, Trainer, Lightning and DeepSpeed, each with every fault.
smallest  The smallest slowdown of one rank that is named, in the plain loop.
overhead  The plain loop with one weight and passes that last 100 ms: alone and under each tool, in interleaved rounds.

The program is slow_program.py. Every run is in network namespaces of its own that have no route to the outside.
A slow link is a shaped veth pair between two of them, with one launcher in each.

The newest TraceML is installed in a temporary folder and started by `traceml run`. Trainer and Lightning use its
automatic integrations; the plain loop and DeepSpeed get `init` and `trace_step`. All of its findings about step time
count, not only the first, and one that leaves the cause open counts for each cause that it can stand for (`CAUSES`).
"""

import argparse
import contextlib
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from importlib import metadata
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from ciuic.config.sections.alerts import Alerts

PROGRAM = str(Path(__file__).resolve().with_name("slow_program.py"))
TOOLS = {"ciuic": "ciuic", "traceml": "TraceML"}
KINDS = ("plain", "Trainer", "Lightning", "DeepSpeed")
TRUTH = {
    "healthy": "compute",
    "slow rank": "compute",
    "one loader": "data",
    "all loaders": "data",
    "uneven lengths": "compute",
    "saves": "saves",
    "evaluation": "evaluation",
    "slow link": "communication",
}
OF_ONE_RANK = ("slow rank", "one loader")
FAULTS = (*TRUTH, "healthy", "slow rank")  # of each kind of program, in 40 cases
ADDED_PERCENT = range(25, 151, 5)  # of a healthy step
UNEVEN_PERCENT = range(20, 61, 5)  # each batch's length is uniform within this distance of the mean
SLOWDOWNS = (5, 10, 15, 20, 30, 50)
TRAINING_S, GIVE_UP_S = 6.0, 240.0
HELD_S, WARM_UP = 0.1, 50  # ciuic times each of its first 48 steps
T_95 = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23)  # by degrees of freedom, from 1
ADDRESSES = ("10.79.0.1", "10.79.0.2")
PEER_PACKAGES = ("traceml-ai", "msgspec")  # the development environment has its other dependencies
CAUSES = {
    "BALANCED": {"compute"},
    "COMPUTE_BOUND": {"compute"},
    "COMPUTE_STRAGGLER": {"compute"},
    "INPUT_BOUND": {"data"},
    "INPUT_STRAGGLER": {"data"},
    "STRAGGLER": set(TRUTH.values()),
    "RESIDUAL_HEAVY": {"compute", "saves", "evaluation", "communication"},
}


@dataclass(frozen=True)
class Case:
    kind: str = "plain"
    fault: str = "healthy"
    size: float = 0.0
    rank: int | None = None
    model: str = "compute"
    seed: int = 0
    ranks: int = 2

    def __str__(self) -> str:
        size = f" {self.size * 100:.0f} %" if self.size else ""
        rank = "" if self.rank is None else f" on rank {self.rank}"
        return f"{self.kind} ({self.model}), {self.fault}{size}{rank}"


class Verdict(NamedTuple):
    causes: set[str]
    ranks: set[int]
    raw: str

    def fits(self, case: Case) -> bool:
        return TRUTH[case.fault] in self.causes and self.ranks == {case.rank} - {None}


class RunError(Exception):
    pass


def draw(seed: int, count: int) -> list[Case]:
    """Each 40 cases have every entry of FAULTS in every kind. A quarter of those with a fault sleep."""
    dice, cases = random.Random(seed), []
    for index in range(count):
        turn, position = divmod(index, len(FAULTS))
        fault = FAULTS[position]
        percent = dice.choice(UNEVEN_PERCENT if fault == "uneven lengths" else ADDED_PERCENT)
        cases.append(
            Case(
                kind=KINDS[(turn + position) % len(KINDS)],
                fault=fault,
                size=0.0 if fault == "healthy" else percent / 100,
                rank=dice.randrange(2) if fault in OF_ONE_RANK else None,
                model="sleep" if fault != "healthy" and (turn + seed) % len(KINDS) == 1 else "compute",
                seed=dice.getrandbits(32),
            )
        )
    return cases


def ciuic_verdict(status: dict[str, Any]) -> Verdict:
    speed = status["speed"]
    raw = f"{speed['limited_by']} {speed['slow_ranks']}: {speed['reason']}"
    return Verdict({speed["limited_by"]} - {None}, set(speed["slow_ranks"]), raw)


def traceml_verdict(summary: dict[str, Any], case: Case) -> Verdict:
    issues = summary["step_time"]["issues"]
    causes = set().union(*(CAUSES.get(issue["kind"], ()) for issue in issues))
    ranks = {rank for issue in issues if issue["kind"].endswith("STRAGGLER") for rank in issue["ranks"]}
    raw = "; ".join(f"{issue['kind']}: {issue['summary']}" for issue in issues)
    return Verdict(causes, ranks - {0} if case.fault == "saves" else ranks, raw)  # rank 0 writes the files


@contextlib.contextmanager
def namespaces(bits_per_s: float | None) -> Iterator[list[str]]:
    """One that has only a loopback interface, or two with a link of this rate."""

    def call(line: str) -> None:
        subprocess.run(line.split(), check=True)

    def remove(name: str) -> None:
        """With what an unfinished run has left there: a job outlives its launcher."""
        runs.kill_together(
            [int(pid) for pid in subprocess.check_output(["ip", "netns", "pids", name]).split()]
        )
        call(f"ip netns del {name}")

    names = [f"ciuic-slow{os.getpid()}-{node}" for node in range(2 if bits_per_s else 1)]
    with contextlib.ExitStack() as stack:
        for name in names:
            call(f"ip netns add {name}")
            stack.callback(remove, name)
            call(f"ip -n {name} link set lo up")
        if bits_per_s:
            call(f"ip link add eth0 netns {names[0]} type veth peer name eth0 netns {names[1]}")
            for name, address in zip(names, ADDRESSES, strict=True):
                call(f"ip -n {name} addr add {address}/24 dev eth0")
                call(f"ip -n {name} link set eth0 up")
                call(f"tc -n {name} qdisc add dev eth0 root tbf rate {bits_per_s:.0f}bit burst 16k limit 4m")
        yield names


class Bench:
    """Runs cases, each in a new folder."""

    def __init__(self, folder: Path, peer: Path) -> None:
        self.folder, self.peer = folder, peer
        self.variables = {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "CUDA_VISIBLE_DEVICES": ""}
        self.variables |= {"CIUIC_LANG": "en", "TORCH_EXTENSIONS_DIR": str(folder / "extensions")}
        self.variables |= dict.fromkeys(Alerts().secrets, "")
        self.machine = json.loads(subprocess.check_output([sys.executable, "-P", PROGRAM]))

    def launchers(self, tool: str, ranks: int, nodes: int, argument: str) -> list[list[str]]:
        """One command for each node."""
        python, local, commands = [sys.executable, "-P"], ranks // nodes, []
        for node in range(nodes):
            place = f"--node-rank {node} --master-addr {ADDRESSES[0]}" if nodes > 1 else ""
            if tool == "ciuic":
                options = f"run --follow --root runs --id case -N {nodes} --ranks-per-node {local}"
                command = [
                    *runs.CIUIC,
                    *f"{options} {place or '--executor local'}".split(),
                    "--",
                    *python,
                    PROGRAM,
                ]
            elif tool == "traceml":
                options = f"--run-name case --nnodes {nodes} --nproc-per-node {local} {place} --args"
                command = [*python, str(self.peer / "bin" / "traceml"), "run", PROGRAM, *options.split()]
            else:
                command = [*python, "-m", "torch.distributed.run", f"--nproc-per-node={local}", PROGRAM]
            commands.append([*command, argument])
        return commands

    def train(self, tool: str, case: Case, **changes: float) -> Path:
        """Returns the run's folder."""
        folder = Path(tempfile.mkdtemp(prefix=f"{tool}-", dir=self.folder))
        added_s = self.machine["step_s"] * case.size * (case.fault != "uneven lengths")
        steps = round(TRAINING_S / (self.machine["step_s"] + added_s))
        argument = json.dumps(
            self.machine | asdict(case) | {"steps": steps, "traceml": tool == "traceml"} | changes
        )
        rate = 8 * self.machine["gradient_bytes"] / added_s if case.fault == "slow link" else None
        variables = self.variables | {"GLOO_SOCKET_IFNAME": "eth0" if rate else "lo"}
        if tool == "traceml":
            variables["PYTHONPATH"] = str(self.peer)
        with namespaces(rate) as names, contextlib.ExitStack() as stack:
            commands = self.launchers(tool, case.ranks, len(names), argument)
            processes = [
                stack.enter_context(
                    runs.started(["ip", "netns", "exec", name, *command], folder / f"node{node}", variables)
                ).process
                for node, (name, command) in enumerate(zip(names, commands, strict=True))
            ]
            runs.wait(lambda: all(item.poll() is not None for item in processes), GIVE_UP_S, every_s=0.2)
            codes = [item.poll() for item in processes]
        if set(codes) != {0}:
            tails = [path.read_text(errors="replace")[-3000:] for path in sorted(folder.glob("node*.log"))]
            print(*tails, sep="\n", file=sys.stderr)
            raise RunError(f"the run failed with exit codes {codes}")
        return folder

    def verdict(self, tool: str, case: Case) -> Verdict:
        start = time.monotonic()
        try:
            folder = self.train(tool, case)
            if tool == "ciuic":
                command = [
                    *runs.CIUIC,
                    "status",
                    "case",
                    "--root",
                    str(folder / "runs"),
                    "--json",
                    "--lang",
                    "en",
                ]
                status = subprocess.check_output(command)
                (folder / "status.json").write_bytes(status)
                found = ciuic_verdict(json.loads(status))
            else:
                found = traceml_verdict(
                    json.loads((folder / "logs/case/final_summary.json").read_text()), case
                )
            note = f"{folder.name}, {time.monotonic() - start:.0f} s"
        except (RunError, FileNotFoundError) as error:
            found, note = Verdict(set(), set(), f"NO RESULT: {error}"), tool
        print(f"{case} | {note} | {'right' if found.fits(case) else 'miss'} | {found.raw}", file=sys.stderr)
        return found


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return [f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows)]


def misses(cases: dict[str, Case], found: dict[str, dict[str, Verdict]], tools: Sequence[str]) -> list[str]:
    return [
        f"- {TOOLS[tool]} missed {name}, {case}. It said: {found[name][tool].raw}"
        for tool in tools
        for name, case in cases.items()
        if not found[name][tool].fits(case)
    ]


def causes(bench: Bench, tools: Sequence[str], cases: dict[str, Case]) -> list[str]:
    found = {name: {tool: bench.verdict(tool, case) for tool in tools} for name, case in cases.items()}
    groups = {
        label: [name for name, case in cases.items() if label in (case.fault, case.kind, "all")]
        for label in (*TRUTH, *KINDS, "all")
    }
    rows = [
        [
            label,
            str(len(names)),
            *(str(sum(found[it][tool].fits(cases[it]) for it in names)) for tool in tools),
        ]
        for label, names in groups.items()
        if names
    ]
    healthy = groups["healthy"]
    blamed = [str(sum(bool(found[name][tool].ranks) for name in healthy)) for tool in tools]
    rows.append(["healthy, but a rank is blamed", str(len(healthy)), *blamed])
    failed = [str(sum(not found[name][tool].causes for name in cases)) for tool in tools]
    rows.append(["no verdict (counted as a miss)", str(len(cases)), *failed])
    head = ["right phase and rank", "cases", *(TOOLS[tool] for tool in tools)]
    return [*table(head, rows), "", *misses(cases, found, tools)]


def smallest(bench: Bench, tools: Sequence[str], seed: int, slowdowns: Sequence[int]) -> list[str]:
    dice = random.Random(seed)
    cases = {
        f"{percent} %": Case(fault="slow rank", size=percent / 100, rank=dice.randrange(2))
        for percent in sorted(slowdowns)
    }
    found = {name: {tool: bench.verdict(tool, case) for tool in tools} for name, case in cases.items()}
    rows, least = [], dict.fromkeys(tools, "")
    for name, case in cases.items():
        named = {tool: found[name][tool].fits(case) for tool in tools}
        least = {tool: (least[tool] or name) if named[tool] else "" for tool in tools}
        rows.append([name, *("named" if named[tool] else "no" for tool in tools)])
    rows.append(["smallest from which all are named", *(least[tool] or "none" for tool in tools)])
    head = ["slowdown of one rank", *(TOOLS[tool] for tool in tools)]
    return [*table(head, rows), "", *misses(cases, found, tools)]


def mean_with_interval(values: Sequence[float], form: str) -> str:
    """The mean and its 95 % confidence interval."""
    half = T_95[min(len(values) - 1, len(T_95)) - 1] * stdev(values) / math.sqrt(len(values))
    return f"{fmean(values):{form}} ± {half:{form}}"


def per_step(bench: Bench, tool: str, ranks: int, steps: int) -> tuple[float, float]:
    """Rank 0's wall time, and the CPU time of its other threads. Means, because a tool may work in only some steps."""
    folder = bench.train(tool, Case(model="empty", ranks=ranks), step_s=HELD_S, steps=WARM_UP + steps)
    clocks = json.loads((folder / "clocks-0.json").read_text())
    wall_s, threads_s = (
        (last - first) / steps for first, last in zip(clocks[WARM_UP - 1], clocks[-1], strict=True)
    )
    print(f"{ranks} ranks | {folder.name} | {wall_s * 1e3:.3f} ms", file=sys.stderr)
    return wall_s, threads_s


def overhead(bench: Bench, tools: Sequence[str], rounds: int, steps: int) -> list[str]:
    rows, order = [], ["alone", *tools]
    for ranks in (1, 2):
        turns = [order[turn % len(order) :] + order[: turn % len(order)] for turn in range(rounds)]
        results = [{tool: per_step(bench, tool, ranks, steps) for tool in turn} for turn in turns]
        for tool in tools:
            pairs = [(*result["alone"], *result[tool]) for result in results]
            rows.append(
                [
                    str(ranks),
                    TOOLS[tool],
                    f"{fmean(alone for alone, *_ in pairs) * 1e3:.2f}",
                    mean_with_interval([under / alone for alone, _, under, _ in pairs], ".4f"),
                    mean_with_interval([(under - alone) * 1e6 for alone, _, under, _ in pairs], ".0f"),
                    mean_with_interval([(under - alone) * 1e6 for _, alone, _, under in pairs], ".0f"),
                ]
            )
    head = ["ranks", "tool", "step alone, ms", "with / alone", "added, µs", "added CPU in other threads, µs"]
    method = (
        f"Means of {rounds} paired rounds of {steps} steps, with 95 % confidence intervals. The passes end at fixed "
        "times, so work of other threads and processes during them does not lengthen a step."
    )
    return [*table(head, rows), "", method]


def peer_version(folder: Path) -> str:
    """Installs TraceML there unless the folder has it."""
    if not (folder / "traceml_ai").exists():
        install = ["install", "--quiet", "--no-deps", "--target", str(folder), *PEER_PACKAGES]
        subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    return next(iter(metadata.distributions(name="traceml-ai", path=[str(folder)]))).version


def publish(part: str, heading: str, lines: Sequence[str]) -> None:
    """The table, without the list of misses."""
    text = "\n".join([heading, "", *(line for line in lines if not line.startswith("- "))]).strip()
    if part == "causes":
        put("slow_causes", text, script="slow_runs")
    elif part == "smallest":
        put("slow_smallest", text, script="slow_runs")
    else:
        put("slow_overhead", text, script="slow_runs")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--part", action="append", choices=("causes", "smallest", "overhead"), help="default: all"
    )
    parser.add_argument("--only", choices=TOOLS)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--cases", type=int, default=40)
    parser.add_argument("--case", type=int, nargs="+", help="only the cases with these numbers, from 0")
    parser.add_argument("--slowdowns", type=int, nargs="+", default=SLOWDOWNS, choices=range(5, 201, 5), metavar="PERCENT")  # fmt: skip
    parser.add_argument("--rounds", type=int, default=4, help="of the overhead; at least 2")
    parser.add_argument("--steps", type=int, default=60, help="measured in each round of the overhead")
    parser.add_argument(
        "--traceml", type=Path, metavar="DIR", help="install TraceML here, or use what is here"
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep each run's logs and full verdict here")
    parser.add_argument(
        "--no-write", action="store_true", help="leave docs/benchmarks.md as it is; so do --only and --case"
    )
    options = parser.parse_args()
    if options.rounds < 2 or options.steps < 1:
        parser.error("the overhead needs two rounds and one step")
    if not all(0 <= number < options.cases for number in options.case or ()):
        parser.error(f"--case takes numbers from 0 to {options.cases - 1}")
    if os.geteuid():
        parser.error("network namespaces need root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that runs and namespaces are removed
    tools, drawn = [options.only] if options.only else list(TOOLS), draw(options.seed, options.cases)
    cases = {f"case {number}": drawn[number] for number in options.case or range(options.cases)}
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.keep or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        peer = (options.traceml or Path(temporary, "traceml")).resolve()
        beside = f", TraceML {peer_version(peer)}" if "traceml" in tools else ""
        bench = Bench(folder, peer)
        parts = {
            "causes": lambda: causes(bench, tools, cases),
            "smallest": lambda: smallest(bench, tools, options.seed, options.slowdowns),
            "overhead": lambda: overhead(bench, tools, options.rounds, options.steps),
        }
        for part in options.part or parts:
            varied = f"--rounds {options.rounds}" if part == "overhead" else f"--seed {options.seed}"
            command = f"python -P benchmarks/slow_runs.py --part {part} {varied}"
            heading, lines = f"`{command}` on {os.cpu_count()} cores{beside}.", parts[part]()
            print(heading, "", *lines, "", sep="\n", flush=True)
            if not (options.no_write or options.only or options.case):
                publish(part, heading, lines)


if __name__ == "__main__":
    main()
