"""Unchanged training programs under ciuic, against each fault. Exits with 1 if a requirement is not met.

    python -P benchmarks/unchanged/matrix.py --cache build/programs --published DIR

DIR holds checkouts of github.com/deepseek-ai/DeepSeek-Coder and github.com/huggingface/transformers, or only:

    DeepSeek-Coder/finetune/finetune_deepseekcoder.py
    transformers/examples/pytorch/language-modeling/run_clm_no_trainer.py

The first run installs the programs into the cache, without ciuic. The Slurm rows need Slurm's Debian packages; the
Apptainer row also needs `apptainer` and `mmdebstrap`, and the Ray row root, for a network namespace.

The result of a row that was run without --fault is stored in the cache, so the matrix can be measured in parts. Once
all rows have one from the same commit, the table in docs/benchmarks.md is rewritten; --write does so with any rows.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.document import put
from benchmarks.unchanged import environments
from benchmarks.unchanged.programs import INTERVAL, PROGRAMS, SBATCH, SRUN, Program
from benchmarks.unchanged.trial import FAILED, Trial
from tests.cluster.slurm_cluster import Cluster
from tests.ports import free_ports

COLUMNS = {
    "kill": Trial.kill,
    "freeze": Trial.freeze,
    "kill in mid-save": Trial.kill_in_save,
    "60 s evaluation": Trial.evaluate,
    "NaN": Trial.poison,
    "deadlock": Trial.deadlock,
    "pause": Trial.pause,
    "node loss": Trial.lose_node,
    "time limit": Trial.time_limit,
    "cancel": Trial.cancel,
}
SLURM_ONLY = ("node loss", "time limit")


@dataclass(frozen=True)
class Row:
    program: Program
    way: str  # local, sbatch or apptainer

    @property
    def key(self) -> str:
        return f"{self.program.key}-{self.way}"

    def meets(self, fault: str) -> bool:
        if fault in SLURM_ONLY:
            return self.way != "local"
        return self.program.evaluates or COLUMNS[fault] is not Trial.evaluate


ROWS = (
    *(Row(program, "sbatch") for program in PROGRAMS if program.on_node or program.batch),
    *(Row(program, "local") for program in PROGRAMS if program.local),
    Row(PROGRAMS[0], "apptainer"),
)
WAYS = {"local": "`ciuic run`", "sbatch": "sbatch script", "apptainer": "sbatch script, Apptainer"}


def submission(row: Row, cache: Path, folder: Path) -> tuple[list[str], dict[str, str]]:
    """ciuic's arguments, and the variables of the shell that calls it."""
    program, (port,) = row.program, free_ports(1)
    home = cache / program.environment
    variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", **dict(program.variables)}
    variables |= {"HF_HOME": str(folder / "hf"), "RAY_TMPDIR": str(folder.parent)}  # short, for sockets
    extensions = folder if row.way == "apptainer" else home  # environments that share a build keep redoing it
    variables["TORCH_EXTENSIONS_DIR"] = str(extensions / "extensions")
    settings = [word for setting in program.settings for word in ("--set", setting)]
    if row.way == "local":
        command = shlex.split(program.local.format(port=port))
        variables |= {"PATH": f"{home}/bin:{os.defpath}", "MASTER_PORT": str(port)}
        return ["run", "--executor", "local", *settings, "--", *command], variables
    activate, container = f"source {shlex.quote(str(home))}/bin/activate", ""
    if row.way == "apptainer":
        variables["PATH"] = f"{Path(shutil.which('apptainer')).parent}:{os.defpath}"
        binds = Path(__file__).with_name("probe")
        activate, container = (
            "",
            shlex.join(["apptainer", "exec", "--no-privs", "-B", str(binds), f"{cache}/trainer.sif"]) + " ",
        )
    start = program.batch or SRUN.format(container=container, command=program.on_node)
    (folder / "job.sbatch").write_text(SBATCH.format(activate=activate, port=port, start=start))
    return ["submit", *settings, "job.sbatch"], variables


def measure(row: Row, *, cache: Path, published: Path, scratch: Path, only: list[str]) -> dict[str, str]:
    """The faults in turn on one run, in a process of its own. A failure that leaves the run in doubt ends the row."""
    faults = [name for name in COLUMNS if row.meets(name) and (not only or name in only)]
    if not faults:
        return {}
    folder = scratch / row.key
    environments.project(cache, folder)
    if row.program.published:
        shutil.copy(published / row.program.published, folder)
    if row.program.isolated:
        environments.leave_network()
    cluster = None if row.way == "local" else Cluster(directory=scratch / f"{row.key}-slurm")
    arguments, variables = submission(row, cache, folder)
    trial, cells, name = Trial(row.program, folder, variables, cluster), {}, faults[0]
    try:
        if cluster:
            cluster.up()
        trial.start(arguments)
        for name in faults:
            cells[name] = COLUMNS[name](trial)
            trial.goes_on()
            print(f"{row.key}, {name}: {cells[name]}", flush=True)
        trial.end()
    except AssertionError as error:
        cells[name] = FAILED
        print(f"{row.key}, {name}: FAILED: {error}; see {folder}", flush=True)
    finally:
        trial.close()
        if cluster:
            cluster.down()
    return cells


def record(row: Row, *, cache: Path, only: list[str], jobs: int, **places: Path) -> dict:
    """Measure the row, and store the result if no fault was left out."""
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, text=True)
    result = {
        "commit": commit.strip(),
        "jobs": jobs,
        "versions": environments.versions(cache, row.program.environment),
        "cells": measure(row, cache=cache, only=only, **places),
    }
    if not only:
        (cache / f"{row.key}.json").write_text(json.dumps(result))
    return result


def stored(cache: Path) -> dict[Row, dict]:
    paths = {row: cache / f"{row.key}.json" for row in ROWS}
    return {row: json.loads(path.read_text()) for row, path in paths.items() if path.exists()}


def table(results: dict[Row, dict]) -> str:
    versions = dict.fromkeys(result["versions"] for result in results.values())
    jobs = max(result["jobs"] for result in results.values())
    lines = [
        (
            f"`python -P benchmarks/unchanged/matrix.py --cache build/programs --published DIR --jobs {jobs}` with "
            f"{'; '.join(versions)}. Two ranks on CPU, a checkpoint every {INTERVAL} steps, each fault once. "
            "Numbers are steps repeated; – was not run."
        ),
        "",
        f"| program | started by | {' | '.join(COLUMNS)} |",
        "|---" * (len(COLUMNS) + 2) + "|",
    ]
    for row in sorted(results, key=lambda row: (list(WAYS).index(row.way), PROGRAMS.index(row.program))):
        title = row.program.title if row.way == "local" else row.program.title.partition(",")[0]
        cells = [results[row]["cells"].get(name, "–") for name in COLUMNS]
        lines.append(f"| {title} | {WAYS[row.way]} | {' | '.join(cells)} |")
    return "\n".join(lines)


def write(results: dict[Row, dict]) -> int:
    text = table(results)
    put("unchanged", text, script="unchanged/matrix")
    print(f"Wrote {len(results)} of {len(ROWS)} rows to docs/benchmarks.md.")
    return int(FAILED in text)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cache", type=Path, required=True, help="folder for environments and the image")
    parser.add_argument("--published", type=Path, default=Path(), help="folder with the published scripts")
    parser.add_argument("--row", action="append", choices=[row.key for row in ROWS], help="only this row")
    parser.add_argument("--fault", action="append", choices=COLUMNS, default=[], help="only this fault")
    parser.add_argument("--jobs", type=int, default=1, help="rows at a time")
    parser.add_argument("--write", action="store_true", help="only write the table, from the stored rows")
    options = parser.parse_args()
    cache, rows = options.cache.resolve(), [row for row in ROWS if not options.row or row.key in options.row]
    if options.write:
        return write(stored(cache) or parser.error(f"{cache} holds no result"))
    scripts = {options.published / row.program.published for row in rows if row.program.published}
    if absent := sorted(str(script) for script in scripts if not script.is_file()):
        parser.error(f"not found: {', '.join(absent)}; set --published, or choose other rows with --row")
    if os.geteuid() and any(row.program.isolated for row in rows):
        parser.error("the Ray row needs root; choose other rows with --row")
    needed = {"local": (), "sbatch": ("sbatch",), "apptainer": ("sbatch", "apptainer", "mmdebstrap")}
    if missing := sorted({name for row in rows for name in needed[row.way] if not shutil.which(name)}):
        parser.error(f"not installed: {', '.join(missing)}; choose other rows with --row")
    names = sorted({row.program.environment for row in rows})
    for name in names:
        environments.virtual_environment(cache, name)
    if any(row.way == "apptainer" for row in rows):
        environments.image(cache)
    environments.make_inputs(cache)

    scratch = Path(tempfile.mkdtemp(prefix="matrix-"))
    scratch.chmod(0o755)  # for munge
    places = {"cache": cache, "published": options.published, "scratch": scratch}
    with ProcessPoolExecutor(options.jobs, max_tasks_per_child=1) as pool:
        measured = pool.map(partial(record, only=options.fault, jobs=options.jobs, **places), rows)
        print(text := table(dict(zip(rows, measured, strict=True))))
    results = stored(cache)
    commits = [result["commit"] for result in results.values()]
    if not options.fault and len(commits) == len(ROWS) and len(set(commits)) == 1:
        write(results)
    if FAILED in text:
        print(f"The runs are in {scratch}.")
        return 1
    shutil.rmtree(scratch)
    return 0


if __name__ == "__main__":
    sys.exit(main())
