"""What NFS and separate kernels cost: job starts, restarts, a lost node, and requests to the file server.

    python -P benchmarks/hosts.py [--starts 20] [--tries 5] [--only requests] [--no-write]

Needs root. It boots the guests of `make test-hosts` and runs tests/standin.py on them.
"""

import argparse
import json
import os
import random
import re
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put
from ciuic.formats.journal import events as ev
from tests.cluster.site.build import SiteError
from tests.hosts.build import Image
from tests.hosts.cluster import CACHE, NODES, PYTHON, SOURCE, Hosts, running
from tests.hosts.project import Project, project_on

Rows = Iterator[tuple[str, str]]
WINDOW_S = 30
# A local disk is not shared, so the job and its supervisor are on one node.
ONE_NODE = ("job.nodes=1", "job.sbatch.nodelist=n1")


def spread(values: Sequence[float]) -> str:
    return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})"


def start_times(hosts: Hosts, count: int, disk: str, host: str, *settings: str) -> list[float]:
    """From the submission until the supervisor has seen a step of every rank, both on the clock of `host`."""
    seconds = []
    with project_on(hosts, disk, host) as project:
        project.supervise()
        for _ in range(count):
            run = project.standin("supervisor.tick_s=0.2", *settings, step_s=0.1)
            training = run.until(ev.StateChanged, seconds=900, state="running")
            seconds.append(training.time - run.until(ev.AttemptSubmitted).time)
            run.ciuic("cancel")
            project.until(lambda: not hosts.run("server", "squeue --noheader"), "an empty queue")
    return seconds


def starts(hosts: Hosts, options: argparse.Namespace) -> Rows:
    local = start_times(hosts, options.starts, "local", "n1", *ONE_NODE)
    yield f"{options.starts} job starts, local disk, one node, s", spread(local)
    shared = start_times(hosts, options.starts, "nfs4", "login")
    yield f"{options.starts} job starts, NFS 4, two nodes, s", spread(shared)
    yield "slowest start on NFS minus slowest on a local disk, s", f"{max(shared) - max(local):.1f}"


def restart_times(hosts: Hosts, count: int, disk: str, host: str, *settings: str) -> list[float]:
    """From SIGKILL until the supervisor has seen the next step, both on the clock of `host`."""
    seconds = []
    with project_on(hosts, disk, host) as project:
        project.supervise()
        limits = (f"supervisor.max_failures={count + 1}", f"supervisor.in_place_limit={count + 1}")
        run = project.standin(*limits, *settings, step_s=0.1)
        for _ in range(count):
            rank, at = run.training()[1], run.newest()
            time.sleep(random.random())  # any moment of the supervisor's polling interval
            killed = float(hosts.run(host, "date +%s.%N"))
            hosts.run(rank["node"], f"kill -KILL {rank['pid']}")
            seconds.append(run.until(ev.Recovered, at).time - killed)
    return seconds


def restarts(hosts: Hosts, options: argparse.Namespace) -> Rows:
    together = ("n1", *ONE_NODE, "job.ranks_per_node=2", "job.cpus_per_node=2")
    local = restart_times(hosts, options.tries, "local", *together)
    yield "killed rank to the next step, local disk, one node, s", spread(local)
    for nodes, layout in (("one node", together), ("two nodes", ("login",))):
        hosts.heal()
        shared = restart_times(hosts, options.tries, "nfs4", *layout)
        ratio = median(shared) / median(local)
        yield f"killed rank to the next step, NFS 4, {nodes}, s", f"{spread(shared)}, {ratio:.2f} × local"


def power_off(hosts: Hosts, options: argparse.Namespace) -> Rows:
    for name, disk, submit in (
        ("recipe", "nfs4", Project.standin),
        ("sbatch script", "nfs3", Project.script),
    ):
        submitted, stepped = [], []
        for _ in range(options.tries):
            hosts.heal()
            with project_on(hosts, disk) as project:
                project.supervise()
                run = submit(project)
                hosts.power_off(run.training()[1]["node"])
                verdict = run.until(ev.Judged)
                submitted.append(run.until(ev.AttemptSubmitted, verdict.seq, 600).time - verdict.time)
                stepped.append(run.until(ev.Recovered, verdict.seq, 600).time - verdict.time)
        label = f"power-off without a spare, {name} on NFS {disk[-1]}, detection to the next"
        yield f"{label} submission, s", spread(submitted)
        yield f"{label} step, s", spread(stepped)


def calls(hosts: Hosts, guest: str) -> tuple[int, float]:
    """The RPC calls that this guest's NFS client has made, and its uptime."""
    text = hosts.run(guest, "cat /proc/uptime /proc/net/rpc/nfs")
    return int(re.findall(r"(?m)^rpc (\d+)", text)[0]), float(text.split()[0])


def requests(hosts: Hosts, _options: argparse.Namespace) -> Rows:
    for version, count in ((3, 2), (3, 3), (4, 2), (4, 3)):
        hosts.heal()
        with project_on(hosts, f"nfs{version}") as project:
            project.supervise()
            run = project.standin(f"job.nodes={count}", save_every=100_000)
            run.until(ev.StateChanged, state="running")
            guests = [*run.status()["attempts"][0]["nodes"], project.host]
            time.sleep(WINDOW_S / 3)  # the requests of the start are not counted
            before = [calls(hosts, guest) for guest in guests]
            time.sleep(WINDOW_S)
            after = [calls(hosts, guest) for guest in guests]
            rates = [(new[0] - old[0]) / (new[1] - old[1]) for old, new in zip(before, after, strict=True)]
            nodes = ", ".join(f"{rate:.1f}" for rate in rates[:-1])
            yield f"NFS {version} requests a second, {count} nodes", f"{nodes}; supervisor {rates[-1]:.1f}"


def sizes(hosts: Hosts, _options: argparse.Namespace) -> Rows:
    """The peers write on the server's own disk, so that only the agent is a client."""
    for count in (2, 128, 2048):
        with project_on(hosts, "nfs3") as project, ThreadPoolExecutor() as pool:
            command = f"{PYTHON} -P {SOURCE}/benchmarks/agent_load.py {{}} {project.root}/run {count}"
            peers = pool.submit(project.shell, command.format("peers"), guest="server", timeout=900)
            found = json.loads(project.shell(command.format("agent"), guest="n1", timeout=900))
            peers.result()
        events = (f"{name} {found[name]} in {found[f'{name}_s']:.0f} s" for name in ("start", "recovery"))
        label = f"NFS 3 requests a second, one agent among {count:,} simulated nodes"
        yield label, f"{found['training']:.1f}; in all: {', '.join(events)}"


PARTS = {"requests": requests, "sizes": sizes, "power-off": power_off, "restarts": restarts, "starts": starts}


def table(hosts: Hosts, options: argparse.Namespace) -> str:
    lines = []
    for name in [options.only] if options.only else PARTS:
        hosts.heal()
        for label, value in PARTS[name](hosts, options):
            lines.append(f"| {label} | {value} |")
            print(lines[-1], file=sys.stderr, flush=True)
    kernel, slurm = hosts.run("server", "uname -r; sinfo --version").splitlines()
    method = (
        f"`python -P benchmarks/hosts.py --starts {options.starts} --tries {options.tries}`: "
        f"{len(NODES) + 2} user-mode Linux {kernel} guests on {os.cpu_count()} cores, {slurm}, a dummy trainer. "
        "With one node, the supervisor runs on that node. Times end when the supervisor has seen the step. "
        f"Requests are all RPC calls of each node in {WINDOW_S} s of training without a save."
    )
    return "\n".join([method, "", "| measurement | median (range) |", "|---|---|", *lines])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--starts", type=int, default=20)
    parser.add_argument("--tries", type=int, default=5, help="of each fault")
    parser.add_argument("--only", choices=PARTS, help="implies --no-write")
    parser.add_argument("--cache", type=Path, default=CACHE, help="the built files")
    parser.add_argument("--state", type=Path, help="use the guests that tests/hosts/run.py has started there")
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    options = parser.parse_args()
    try:
        with running(Image(options.cache), options.state) as hosts:
            text = table(hosts, options)
    except SiteError as error:
        sys.exit(f"hosts: {error}")
    print(text)
    if not options.no_write and not options.only:
        put("hosts", text)


if __name__ == "__main__":
    main()
