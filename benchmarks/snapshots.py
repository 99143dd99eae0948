"""What in-memory checkpoints cost: stall and restore for a state of over 1 GB, and the fixed cost of many tensors.

    python -P benchmarks/snapshots.py --dlrover VENV   # VENV has dlrover; rewrites the tables in docs/benchmarks.md
    python -P benchmarks/snapshots.py --tries 1 --only torch --no-write
    python -P benchmarks/snapshots.py --tries 0 --only "ZeRO 3"   # only the fixed cost, without a restore

Every row is a real run of the built-in trainer under an agent and a supervisor. snapshot_probe.py times its snapshots,
or puts a peer's in their place. A rank is then killed, and the next generation's restore is timed in its new process.
"""

import argparse
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks import runs
from benchmarks.document import put
from benchmarks.runs import rows

SETTINGS = (*runs.SETTINGS, *runs.NO_BUDGET, "checkpoint.interval_steps=100000", "job.ranks_per_node=1")
LARGE = (
    "model.hidden_size=512",
    "model.moe_intermediate_size=512",
    "model.routed_experts=32",
    "model.layers=4",
    "batch.global_batch_size=2",
    "batch.micro_batch_size=1",
    "batch.sequence_length=64",
)
NARROW = (
    *(f"model.{name}=8" for name in ("hidden_size", "intermediate_size", "q_lora_rank", "kv_lora_rank")),
    *(f"model.{name}_head_dim=4" for name in ("qk_nope", "qk_rope", "v")),
    "model.attention_heads=1",
    "deepspeed.zero_stage=3",
    # Else DeepSpeed searches the whole model for each module's next use: minutes in the second step.
    "deepspeed.inline={zero_optimization={stage3_max_reuse_distance=0}}",
    "batch.global_batch_size=1",
    "batch.micro_batch_size=1",
    "batch.sequence_length=8",
)
DEPTHS = (94, 170)  # layers of 12 tensors; the first gives about as many as Llama 3 405B has
INTERVAL = 2  # steps between snapshots; what the background work needs beyond that counts as stall
WARM_UP, SAVES = 2, 4  # snapshots in each generation: the first two allocate the two buffers
SAVER = """
import shutil, sys, os
from dlrover.python.common.multi_process import SOCKET_TMP_DIR
from dlrover.python.elastic_agent.torch.ckpt_saver import AsyncCheckpointSaver
AsyncCheckpointSaver.start_async_saving_ckpt()
sys.stdin.read()
if saver := AsyncCheckpointSaver.get_ckpt_saver():
    saver.close()
shutil.rmtree(SOCKET_TMP_DIR + os.environ["TORCHELASTIC_RUN_ID"])
"""
WHERE = f"{os.cpu_count()} cores ({platform.machine()})"


@dataclass(frozen=True, kw_only=True)
class Case:
    name: str
    way: str = "ciuic"
    venv: Path | None = None
    replicated: bool = False  # two nodes, of which one is lost each time
    saves: int = SAVES


def cases(dlrover: Path | None) -> list[Case]:
    found = [Case(name="ciuic"), Case(name="ciuic, two nodes, one lost", replicated=True)]
    if dlrover is not None:
        name = f"DLRover {runs.version(dlrover, 'dlrover')} flash checkpoint"
        found.append(Case(name=name, way="dlrover", venv=dlrover))
    return [*found, Case(name=f"torch {metadata.version('torch')} `async_save`", way="torch")]


@contextmanager
def dlrover_saver(venv: Path, folder: Path) -> Iterator[None]:
    """What DLRover's agent runs: it owns the shared memory."""
    environment = {
        **os.environ,
        "TORCHELASTIC_RUN_ID": folder.parent.name,
        "PYTHONPATH": str(runs.packages(venv)),
    }
    with (
        (folder / "saver.log").open("wb") as log,
        subprocess.Popen(
            [sys.executable, "-P", "-c", SAVER],
            stdin=subprocess.PIPE,
            start_new_session=True,
            stdout=log,
            stderr=log,
            env=environment,
        ),
    ):
        yield


def probe_of(case: Case, folder: Path) -> dict[str, str]:
    code = f"sys.path.append({str(runs.packages(case.venv))!r}); " if case.venv else ""
    code += "import ciuic.trainer.preload; from benchmarks.snapshot_probe import install; "
    code += f"install({case.way!r}, {str(folder)!r}, {case.saves}, {INTERVAL})"
    return {"ciuic.trainer.preload": code}


def settings_of(case: Case, tries: int) -> tuple[str, ...]:
    return (
        *SETTINGS,
        f"checkpoint.memory_interval_steps={INTERVAL}" if case.way == "ciuic" else "checkpoint.memory=false",
        *(("job.nodes=2", f"job.spare_nodes={tries}") if case.replicated else ()),
    )


def measure(case: Case, folder: Path, tries: int, model: tuple[str, ...] = LARGE) -> list[dict[str, Any]]:
    """Rank 0's figures in each generation."""
    folder.mkdir()
    settings = (*settings_of(case, tries), *model)
    paths = [folder / f"rank-{rank}.jsonl" for rank in range(1 + case.replicated)]

    def reported(count: int) -> bool:
        if len(list(launched.run.attempts.glob("*/resume-*"))) > count:
            raise SystemExit(f"{launched.run.path}: a generation failed by itself")
        return all(path.exists() and len(rows(path)) >= count for path in paths)

    with (
        dlrover_saver(case.venv, folder) if case.venv else nullcontext(),
        runs.supervised(folder / "runs", settings, probe_of(case, folder)) as launched,
    ):
        for generation in range(1, tries + 2):
            launched.until(partial(reported, generation), f"the figures of generation {generation}", 0.2)
            if generation <= tries:
                runs.kill_together(launched.node(1) if case.replicated else [launched.rank(0)])
    shutil.rmtree(folder / "state", ignore_errors=True)
    for path in paths:
        if any(before["saved"] != after["restored"] for before, after in pairwise(rows(path))):
            raise SystemExit(f"{path}: {case.name} did not restore the state that it had saved")
    return rows(paths[0])


def stall_row(case: Case, found: list[dict[str, Any]]) -> str:
    stall = median(seconds for item in found for seconds in item["stalls"][WARM_UP:])
    restore = median(item["restore_s"] for item in found[1:])
    touched, fresh = (median(item[name] for item in found) for name in ("touched_s", "fresh_s"))
    return (
        f"| {case.name} | {found[0]['size'] / 1e9:.2f} GB, {found[0]['threads']} | {touched:.3f} s, {fresh:.3f} s "
        f"| {stall:.3f} s | {stall / touched:.2f} | {restore:.3f} s | {restore / touched:.2f}, {restore / fresh:.2f} |"
    )


def stall_table(lines: list[str], command: str) -> str:
    head = [
        f"`{command}` on {WHERE}: ZeRO 2 in float32, one rank on each node; medians of rank 0.",
        "",
        (
            "| | state of a rank, threads | plain copy: touched, fresh | stall | stall / touched "
            "| restore | restore / touched, fresh |"
        ),
        "|---|---|---|---|---|---|---|",
    ]
    return "\n".join([*head, *lines])


def fixed_row(layers: int, folder: Path, tries: int, saves: int = 10) -> str:
    model = (*NARROW, f"model.layers={layers}", f"model.dense_layers={layers}")
    found = measure(Case(name="ciuic", saves=saves), folder, tries, model)
    stalls = [1e3 * seconds for item in found for seconds in item["stalls"][WARM_UP:]]
    cpu = median(1e3 * seconds for item in found for seconds in item["cpu"][WARM_UP:])
    stock = 1e3 * median(item["stock_s"] for item in found)
    return (
        f"| {found[0]['tensors']:,} | {found[0]['size'] / 1e6:.1f} MB "
        f"| {median(stalls):.1f} ms ({min(stalls):.1f} to {max(stalls):.1f}) "
        f"| {cpu:.1f} ms | {stock:.0f} ms | {median(stalls) / stock:.3f} |"
    )


def fixed_table(lines: list[str], command: str) -> str:
    head = [
        f"`{command}` on {WHERE}: one rank; medians, with the range.",
        "",
        "| parameter tensors | state | stall | its CPU time | DeepSpeed's save to `/dev/shm` | stall / save |",
        "|---|---|---|---|---|---|",
    ]
    return "\n".join([*head, *lines])


def shown(line: str) -> str:
    print(line, flush=True)
    return line


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=2, help="restores in each row")
    parser.add_argument("--only", default="", help="only rows whose name has this")
    parser.add_argument("--no-write", action="store_true", help="print the tables, leave the document alone")
    parser.add_argument("--dlrover", type=Path, help="environment with dlrover: adds its flash checkpoint")
    options = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="ciuic-snapshots-"))
    print(f"logs: {scratch}", flush=True)
    stalls = [
        shown(stall_row(case, measure(case, scratch / f"stall-{index}", options.tries)))
        for index, case in enumerate(cases(options.dlrover))
        if options.only in case.name
    ]
    fixed = [
        shown(fixed_row(layers, scratch / f"fixed-{layers}", options.tries))
        for layers in DEPTHS
        if options.only in f"ZeRO 3, {layers} layers"
    ]
    if options.no_write:
        return
    command = "python -P benchmarks/snapshots.py"
    if stalls:
        peer = " --dlrover VENV" if options.dlrover else ""
        text = stall_table(stalls, f"{command} --tries {options.tries}{peer}")
        put("snapshots", text)
    if fixed:
        text = fixed_table(fixed, f'{command} --tries {options.tries} --only "ZeRO 3"')
        put("snapshots-fixed", text, "snapshots")
    shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
