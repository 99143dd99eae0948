"""What each fault costs on a real Slurm: time to the verdict, to the next step, and steps done twice.

    python -P benchmarks/slurm_faults.py              # 3 tries a fault; rewrites the table in docs/benchmarks.md
    python -P benchmarks/slurm_faults.py --tries 1 --no-write
    python -P benchmarks/slurm_faults.py --tries 10 --only "SIGKILL of a rank"    # one row; the table stays

One run of a dummy trainer (its steps take 0.1 s, a checkpoint each 10) on the four-node cluster that the tests
use, with the default [monitor] and [supervisor] settings. The faults are those of tests/cluster/faults.py.

A fault comes at a random moment of the supervisor's polling interval. The clock runs from the fault until the metrics
file of the recovered generation holds its first row.
"""

import argparse
import contextlib
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(
    0, str(Path(__file__).resolve().parents[1])
)  # the faults are the tests', which nobody installs

import pytest

from benchmarks.document import put
from ciuic.config import RunConfig, parse
from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from tests.cluster import faults
from tests.cluster.conftest import KEY, Field, events, newest
from tests.cluster.slurm_cluster import PACKAGES, Cluster, missing_programs
from tests.webhook_server import Robot

HERE = Path(__file__).resolve().parents[1]
CASES: tuple[tuple[str, int, faults.Fault], ...] = (  # name, spare nodes, fault
    ("SIGKILL of a rank", 1, faults.rank_killed),
    ("SIGSTOP of a rank", 1, faults.rank_stopped),
    ("SIGKILL of a node agent, with a spare node", 1, faults.agent_killed),
    ("node lost, with a spare node", 1, faults.node_lost),
    ("node lost, without", 0, faults.node_lost),
    ("time limit", 0, faults.time_limit),
    ("a step is cancelled", 0, faults.step_cancelled),
    ("prolog fails on the next job's node", 0, faults.prolog_failed),
)


@dataclass
class Case:
    """One row."""

    name: str
    found: list[float] = field(default_factory=list)
    back: list[float] = field(default_factory=list)
    journal: list[float] = field(default_factory=list)  # `back` as the supervisor recorded it
    queued: list[float] = field(default_factory=list)
    repeated: list[int] = field(default_factory=list)
    odd: int = 0  # tries that did not go as tests/cluster/faults.py expects


def default_config(place: Field, spares: int) -> RunConfig:
    """The tests' recipe without what they shorten."""
    recipe = place.recipe("--step-time", "0.1", run={"steps": 100_000}, job={"spare_nodes": spares})
    del recipe["monitor"], recipe["supervisor"], recipe["job"]["warm"]
    return parse(recipe, source="benchmark", bases=())


@contextlib.contextmanager
def first_steps(run: RunDir) -> Iterator[dict[Path, float]]:
    """Metrics file → when its first row was seen (monotonic), filled in while the block runs."""
    seen: dict[Path, float] = {}
    over = threading.Event()

    def watch() -> None:
        last = False
        while not last:
            last = over.wait(0.01)
            for path in run.metrics.glob("*.jsonl"):
                if path not in seen and path.stat().st_size:
                    seen[path] = time.monotonic()

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield seen
    finally:
        over.set()
        thread.join()


def queue_wait(run: RunDir, back: ev.Recovered) -> float:
    """Seconds from the submission to the start of the attempt that recovered; 0 in place."""
    if back.attempt == back.failed_attempt:
        return 0.0
    submitted = [
        event.time
        for event in events(run)
        if isinstance(event.body, ev.AttemptSubmitted) and event.body.attempt == back.attempt
    ]
    went = [
        event.time
        for event in events(run)
        if isinstance(event.body, ev.GenerationWent) and event.body.attempt == back.attempt
    ]
    return max(0.0, went[0] - submitted[0]) if went and submitted else 0.0


def measure(cluster: Cluster, name: str, spares: int, fault: faults.Fault, tries: int) -> Case:
    """Each try is a run of its own: a used spare or an excluded node must not change the next."""
    case = Case(name=name)
    for _ in range(tries):
        with Robot(key=KEY) as robot, tempfile.TemporaryDirectory(prefix="ciuic-bench-") as folder:
            place = Field(cluster, Path(folder), robot)
            try:
                config = default_config(place, spares)
                run = place.submit(config)
                place.supervise()
                place.until_event(run, ev.CheckpointSeen, 60)
                place.until_event(run, ev.CheckpointSeen, 60, newest(run))
                place.until_agents(run, config.job.nodes + spares)
                time.sleep(random.uniform(0, config.supervisor.tick_s))
                try:
                    with first_steps(run) as stepped_at:
                        began = time.monotonic()
                        verdict, back = fault(place, run)
                except (AssertionError, pytest.fail.Exception) as error:  # one try must not cost all others
                    print(f"  {name}: not as expected: {error or type(error).__name__}", flush=True)
                    case.odd += 1
                    continue
                waited = queue_wait(run, back)
                case.found.append(verdict.detected_s)
                case.journal.append(back.detect_s + back.restart_s - waited)
                case.queued.append(waited)
                case.back.append(stepped_at[run.metrics_of(back.attempt, back.generation)] - began - waited)
                case.repeated.append(back.repeated_steps)
                print(
                    f"  {name}: {verdict.detected_s:.1f} s, {case.back[-1]:.2f} s + {waited:.1f} s in the queue "
                    f"({case.journal[-1]:.2f} s by the journal), {back.repeated_steps} steps repeated",
                    flush=True,
                )
            finally:
                with contextlib.redirect_stdout(None):  # the harness prints its logs for pytest
                    place.close()
    return case


def table(cases: list[Case], tries: int) -> str:
    made_by = (
        f"`python -P benchmarks/slurm_faults.py --tries {tries}`: Slurm 22.05 with four node daemons on "
        f"{os.cpu_count()} cores, a dummy trainer on two nodes with steps of 0.1 s, default settings; medians over the tries, one value where there was one. "
        "The time to the next step is measured from the fault to the first row of metrics; queue time is listed separately."
    )
    lines = [
        made_by,
        "",
        "| fault | to detection | to the next step | in the queue | steps repeated |",
        "|---|---|---|---|---|",
    ]
    for case in cases:
        name = f"{case.name} ({case.odd} of {tries} tries not as expected)" if case.odd else case.name
        if not case.found:
            lines.append(f"| {name} | - | - | - | - |")
            continue
        found, back, queued = (statistics.median(values) for values in (case.found, case.back, case.queued))
        lines.append(
            f"| {name} | {found:.1f} s | {back:.1f} s | {queued:.1f} s | {statistics.median(case.repeated):.0f} |"
        )
    return "\n".join(lines)


def main() -> int:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--only", default="", help="only faults whose name contains this; implies --no-write")
    parser.add_argument("--no-write", action="store_true", help="print the table, leave the document alone")
    options = parser.parse_args()
    missing = missing_programs()
    if missing:
        print(f"missing: {', '.join(missing)}; on Debian: apt-get install {PACKAGES}", file=sys.stderr)
        return 1
    with tempfile.TemporaryDirectory(prefix="ciuic-slurm-") as directory:
        cluster = Cluster(directory=Path(directory))
        os.environ["SLURM_CONF"] = str(cluster.conf)
        Path(directory).chmod(0o755)
        try:
            cluster.up()
            chosen = [case for case in CASES if options.only in case[0]]
            cases = [measure(cluster, name, spares, fault, options.tries) for name, spares, fault in chosen]
        finally:
            cluster.down()
    text = table(cases, options.tries)
    print(text)
    if not options.no_write and not options.only:
        put("slurm", text, script="slurm_faults")
    return 0


if __name__ == "__main__":
    sys.exit(main())
