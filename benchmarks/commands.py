"""CPU time of the commands that read a root: python -P benchmarks/commands.py [--tries 3] [--no-write]

The roots hold copies of one real run. Each figure is a multiple of an import of the libraries, measured in turns with it.
"""

import argparse
import json
import os
import platform
import resource
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put
from benchmarks.runs import CIUIC
from ciuic.formats.layout import RunDir

IMPORTS = "import typer, rich, pydantic"
PROGRAM = "open('step-1.json', 'w').write('[1]'); print('step 1 loss 3.0')"
RECIPE = '[job]\nexecutor = "local"\ncommand = ["true"]\n'
COMMANDS = (
    "check recipe.toml",
    "status",
    "status RUN",
    "explain RUN",
    "report RUN",
    "logs RUN",
    "logs RUN --tail 10",
    "checkpoints RUN",
    "wait RUN",
    "replay DIRECTORY",
    "diagnose LOGS",
    "rm --ended --dry-run",
    "supervise --until-done",
)


def cpu_s(command: list[str], folder: Path, root: Path) -> float:
    """Of the command and the children that it waits for. Bytecode is cached, as in an installation."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    environment |= {"CIUIC_ROOT": str(root), "PYTHONPYCACHEPREFIX": str(folder / "bytecode")}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}: exit code {done.returncode}\n{done.stderr.decode()}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def finished_run(folder: Path) -> RunDir:
    settings = ("--set", "checkpoint.resume=self", "--set", "checkpoint.foreign_glob=step-*.json")
    command = [
        *CIUIC,
        "run",
        "--follow",
        "--executor",
        "local",
        *settings,
        "--",
        sys.executable,
        "-c",
        PROGRAM,
    ]
    cpu_s(command, folder, folder / "first")
    return RunDir(path=next((folder / "first").glob("*/run.toml")).parent)


def copies(first: RunDir, root: Path, count: int) -> RunDir:
    """The last of them."""
    for number in range(count):
        run = RunDir(path=root / f"{first.run_id[:-4]}{number:04x}")
        shutil.copytree(first.path, run.path)
        for path in (run.journal, run.config, *run.path.rglob("*.json")):
            text = path.read_text().replace(str(first.path), str(run.path))
            path.write_text(text.replace(first.run_id, run.run_id))
    return run


def lengthened(run: RunDir, steps: int) -> RunDir:
    """With metrics and a line of output for each step, and a checkpoint in the journal for every hundredth."""
    run.metrics.mkdir(exist_ok=True)
    log = next(run.attempt(1).logs.glob("*.log"))
    prefix = next(line for line in log.read_text().splitlines() if "step 1" in line).partition("|")[0]
    with (run.metrics / "a0001-g0001.jsonl").open("w") as metrics, log.open("a") as output:
        for step in range(2, steps + 1):
            loss = 2 + 1 / step
            metrics.write(
                f'{{"step": {step}, "loss": {loss}, "grad_norm": 1.0, "lr": 0.001, "step_s": 1.0}}\n'
            )
            output.write(f"{prefix}| step {step} loss {loss:.4f}\n")
    events = [json.loads(line) for line in run.journal.read_text().splitlines()]
    at = next(index for index, event in enumerate(events) if event["kind"] == "checkpoint-seen")
    events[at + 1 : at + 1] = [events[at] | {"step": step} for step in range(100, steps + 1, 100)]
    run.journal.write_text("".join(f"{json.dumps(it | {'seq': seq})}\n" for seq, it in enumerate(events, 1)))
    return run


def measured(line: str, run: RunDir, folder: Path, tries: int) -> tuple[float, float]:
    """The least CPU seconds of the command, and of the imports. The first try may have to write bytecode."""
    names = {"RUN": run.run_id, "DIRECTORY": str(run.path), "LOGS": str(run.attempt(1).logs)}
    command, imports = (
        [*CIUIC, *(names.get(word, word) for word in line.split())],
        [sys.executable, "-c", IMPORTS],
    )
    turns = [[cpu_s(it, folder, run.path.parent) for it in (command, imports)] for _ in range(tries)]
    ours, baseline = map(min, zip(*turns, strict=True))
    return ours, baseline


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    arguments = parser.parse_args()
    rows, baselines = [], []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "recipe.toml").write_text(RECIPE)
        first = finished_run(folder)
        small, many = copies(first, folder / "small", 1), copies(first, folder / "many", arguments.runs)
        long = lengthened(copies(first, folder / "long", 1), arguments.steps)
        for line in COMMANDS:
            results = [measured(line, small, folder, arguments.tries)]
            results += [measured(line, run, folder, 1) for run in (many, long)]
            baselines.append(median(baseline for _, baseline in results))
            rows.append(f"| `{line}` | {' | '.join(f'{ours / baselines[-1]:.1f}' for ours, _ in results)} |")
            print(rows[-1], file=sys.stderr)
    lines = [
        f"`python -P benchmarks/commands.py --tries {arguments.tries}` on {platform.machine()}. The least of the tries",
        f"for the short run, and one try for the others. The imports take {median(baselines):.2f} s.",
        "",
        f"| command | one short run | {arguments.runs:,} finished runs | one run of {arguments.steps:,} steps |",
        "|---|---|---|---|",
        *rows,
    ]
    text = "\n".join(lines)
    print(text)
    if not arguments.no_write:
        put("commands", text)


if __name__ == "__main__":
    main()
