"""From the start of a replaced node's command to the next step, beside a cold start of the program without ciuic.

    python -P benchmarks/replacement.py [--tries 3] [--no-write]

Needs root and bindfs: each node has its own namespaces, and a mount of the root whose locks reach no other.
"""

import argparse
import contextlib
import io
import os
import signal
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put
from benchmarks.measurement import spread
from benchmarks.runs import CIUIC
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import read_control
from ciuic.formats.run_id import supervisor_root
from ciuic.supervisor.adapters.leadership import read_holder
from tests.harness.containers import Container
from tests.harness.gates import Gate
from tests.harness.harness import Harness
from tests.harness.run import Run
from tests.ports import free_ports

TRAIN = (sys.executable, "-m", "torch.distributed.run", "train.py")
LOST_AT = 4


def start(harness: Harness, rank: int, *words: str) -> Container:
    command = ("env", f"PET_NODE_RANK={rank}", "PET_NNODES=2", "OMP_NUM_THREADS=1", *words, *TRAIN)
    return harness.container(*command, host=f"pod{rank}", boot=str(uuid.uuid4()), nolock=True)


def reach(node: Container, gate: Gate) -> None:
    node.wait(lambda: gate.arrivals() >= 2, str(gate))


def cold_start(harness: Harness) -> float:
    gate, port, began = harness.gate(1), f"PET_MASTER_PORT={free_ports(1)[0]}", time.monotonic()
    start(harness, 0, port)
    reach(start(harness, 1, port), gate)
    return time.monotonic() - began


def replaced(harness: Harness, *, supervisor: bool, how: str) -> float:
    settings = (
        "node.interface=lo",
        "checkpoint.memory_interval_steps=1",
        f"alerts.wecom.base_url={harness.bot.url}",
    )
    words = (*CIUIC, "run", "--follow", "--id=job", *(f"--set={item}" for item in settings), "--")
    gate, run = harness.gate(LOST_AT), Run(harness, harness.root.run("job"))
    nodes = [start(harness, rank, *words) for rank in (0, 1)]
    reach(nodes[0], gate)
    nodes[0].wait(
        lambda: all(beat.health.get("snapshots", {}).get("step") == LOST_AT for beat in run.heartbeats()),
        "snapshots",
    )
    host = read_holder(supervisor_root(run.directory).supervisor(0).lock).host
    lost, step = int((host == "pod1") == supervisor), LOST_AT
    if how == "sigterm":
        nodes[lost].signal(signal.SIGTERM)
        nodes[lost].wait(lambda: read_control(run.directory).phase == "save", "the request to save")
        sequence = max(beat.sequence for beat in run.heartbeats())
        nodes[lost].wait(
            lambda: max(beat.sequence for beat in run.heartbeats()) > sequence + 3, "its delivery"
        )
        gate.open()
        nodes[lost].exit_code()
        step = max(int(path.name.partition("-")[2]) for path in harness.project.glob("out/checkpoint-*"))
    nodes[lost].kill()
    gate.open()
    if how == "detected":
        nodes[1 - lost].wait(lambda: run.events(ev.Judged), "the verdict")
    gate, began = harness.gate(step + 1), time.monotonic()
    reach(start(harness, lost, *words), gate)
    return time.monotonic() - began


CASES = {
    "killed, replaced after the loss was detected": partial(replaced, supervisor=False, how="detected"),
    "killed, replaced at once": partial(replaced, supervisor=False, how="at once"),
    "killed with the supervisor, replaced at once": partial(replaced, supervisor=True, how="at once"),
    "SIGTERM to the supervisor's node, replaced after its exit": partial(
        replaced, supervisor=True, how="sigterm"
    ),
}


def measure(case: Callable[[Harness], float]) -> float:
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(io.StringIO()),
        Harness(Path(folder)) as harness,
    ):
        harness.add("snapshot_trainer.py")
        return case(harness)


def table(tries: int) -> str:
    measure(cold_start)  # fills the page cache
    cases = {"cold start without ciuic": cold_start, **CASES}
    rounds = [[measure(case) for case in cases.values()] for _ in range(tries)]
    rows = [
        f"| {name} | {spread([one[at] for one in rounds], 1)} | {spread([one[at] / one[0] for one in rounds])} |"
        for at, name in enumerate(cases)
    ]
    method = (
        f"`python -P benchmarks/replacement.py --tries {tries}` on {os.cpu_count()} cores: a tiny Trainer model under "
        "torchrun on two nodes in Linux namespaces, without shared locks, with a snapshot at every step. Times run "
        "from the start of the command to the end of the next step; median (range)."
    )
    return "\n".join([method, "", "| node | s | / cold start |", "|---|---|---|", *rows])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    options = parser.parse_args()
    print(text := table(options.tries))
    if not options.no_write:
        put("replacement", text)


if __name__ == "__main__":
    main()
