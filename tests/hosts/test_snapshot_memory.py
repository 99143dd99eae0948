"""Under Slurm's memory limit, snapshots make room for a save that needs far more than they have reserved for it."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause, RunState
from tests.hosts.build import Image
from tests.hosts.cluster import CACHE_VARIABLE, PYTHON, SOURCE, STATE_VARIABLE, Hosts
from tests.hosts.project import Project, Run, project_on

NODE = "n1"  # always the same, which reads torch through hostfs only once
WAIT_S = 300
STATE = 160 << 20  # of guest/peak.py
# In MiB. The job needs 913 at its peak, ciuic's processes 130, and two snapshots 320.
LOWEST, TIGHT, MIDDLE, ROOM_TO_WRITE, AMPLE = 1050, 1200, 1250, 1400, 1600
REFUSED, GIVEN_BACK, AFTER_OOM = (f"snapshot_server.{name}" for name in ("no_room", "pressure", "after_oom"))
KEPT = "kept"


def prepare(project: Project, limit: int, gate: str = "") -> None:
    options = f"--job-name=peak --nodes=1 --nodelist={NODE} --mem={limit}M --time=60"
    program = f"{PYTHON} {SOURCE}/tests/hosts/guest/peak.py"
    project.write("job.sbatch", f"#!/bin/bash\n#SBATCH {options}\n{program}\n")
    project.write("gate", gate)


def read(project: Project, name: str) -> str:
    return project.until(
        lambda: project.shell(f"cat {name}", guest="server", check=False), f"the file {name}", WAIT_S
    )


def oom_kills(hosts: Hosts) -> int:
    return int(hosts.run(NODE, "grep '^oom_kill ' /proc/vmstat").split()[1])


@pytest.fixture(scope="module")
def plain() -> str:
    """The result without ciuic, at the lowest limit."""
    hosts = Hosts(Image(Path(os.environ[CACHE_VARIABLE])), Path(os.environ[STATE_VARIABLE]))
    hosts.heal()
    with project_on(hosts, "nfs4") as project:
        prepare(project, LOWEST, "save finish")
        project.shell("sbatch job.sbatch")
        print("without ciuic:", read(project, "saved"))
        return read(project, "result")


def start(project: Project, limit: int) -> Run:
    prepare(project, limit)
    project.supervise()
    run = project.submit("job.sbatch")
    run.until(ev.StateChanged, seconds=WAIT_S, state="running")
    return run


def status_when(run: Run, condition: Callable[[dict[str, Any]], object], what: str) -> dict[str, Any]:
    def look() -> dict[str, Any] | None:
        status = run.status()
        assert not RunState(status["state"]).final, status
        return status if status["snapshots"] and condition(status) else None

    return run.project.until(look, what, WAIT_S, every_s=1)


def regime(status: dict[str, Any]) -> str:
    """Why snapshots are off, or KEPT once there are two. Empty until then, and while memory is given back."""
    snapshots = status["snapshots"]
    if snapshots["problems"]:
        return "" if snapshots["bytes"] else snapshots["problems"][0]["reason_code"]
    return KEPT if snapshots["step"] and snapshots["bytes"] >= 2 * STATE else ""


def settled(run: Run) -> dict[str, Any]:
    """A status from a later step than the present one."""
    step = run.status()["step"] or 0
    return status_when(run, lambda it: (it["step"] or 0) > step + 3 and regime(it), "two snapshots or none")


def save(run: Run) -> None:
    at = run.newest()
    run.project.write("gate", "save")

    def look() -> str:
        assert not run.bodies(ev.Judged, at)
        return run.project.shell("cat saved", guest="server", check=False)

    print("with ciuic:", run.project.until(look, "the save", WAIT_S))


def finish(run: Run) -> str:
    def look() -> list[ev.StateChanged]:
        return [it for it in run.bodies(ev.StateChanged) if RunState(it.state).final]

    run.project.write("gate", "save finish")
    assert run.project.until(look, "the end", WAIT_S)[0].state == "completed"
    for abandoned in run.bodies(ev.FlushFailed):
        assert "damaged" not in abandoned.reason
    return read(run.project, "result")


@pytest.mark.parametrize(
    ("limit", "before", "after"),
    [
        (LOWEST, REFUSED, REFUSED),
        (TIGHT, KEPT, GIVEN_BACK),
        (ROOM_TO_WRITE, KEPT, GIVEN_BACK),
        (AMPLE, KEPT, KEPT),
    ],
)
def test_a_job_that_fits_without_snapshots_completes(
    plain: str, hosts: Hosts, project: Project, limit: int, before: str, after: str
) -> None:
    kills, run = oom_kills(hosts), start(project, limit)
    assert regime(settled(run)) == before
    save(run)
    assert regime(settled(run)) == after
    assert finish(run) == plain
    assert run.undisturbed()
    assert oom_kills(hosts) == kills
    if limit == ROOM_TO_WRITE:
        assert any(seen.flushed for seen in run.bodies(ev.CheckpointSeen))


def test_a_load_from_memory_and_the_next_save_fit(plain: str, hosts: Hosts, project: Project) -> None:
    kills, run = oom_kills(hosts), start(project, MIDDLE)
    status = settled(run)
    assert regime(status) == KEPT
    verdict, _ = run.kill(status["ranks"][0])
    assert verdict.cause != Cause.HOST_OOM
    resumed = run.until(ev.GenerationResumed, generation=2).body
    assert resumed.tier == "memory"
    assert resumed.step >= status["snapshots"]["step"]
    assert regime(settled(run)) == KEPT
    save(run)
    assert regime(settled(run)) == GIVEN_BACK
    assert finish(run) == plain
    assert run.bodies(ev.Judged) == [verdict]
    assert oom_kills(hosts) == kills


def test_snapshots_stay_off_after_an_oom_kill_that_they_caused(
    plain: str, hosts: Hosts, project: Project
) -> None:
    kills, run = oom_kills(hosts), start(project, MIDDLE)
    status = settled(run)
    assert regime(status) == KEPT
    (server,) = hosts.run(NODE, f"pgrep -f '[c]iuic.agent.snapshots.server .*{run.id}'").split()
    hosts.run(NODE, f"kill -STOP {server}")
    project.write("gate", "save")
    project.until(lambda: oom_kills(hosts) > kills, "the OOM kill", every_s=0.1)
    hosts.run(NODE, f"kill -CONT {server}")
    assert status["ranks"][0]["pid"] in hosts.oom_victims(NODE)

    verdict = run.until(ev.Judged).body
    assert verdict.cause == Cause.HOST_OOM
    kills = oom_kills(hosts)  # the kernel may have killed the worker too
    save(run)  # in the first step after the load
    run.until(ev.Recovered)
    status = settled(run)
    assert (regime(status), status["snapshots"]["step"]) == (AFTER_OOM, None)
    assert finish(run) == plain
    taken = project.shell(f"cd {run.path}/attempts && ls */snapshots/taken-*", guest="server")
    assert taken == "0001/snapshots/taken-g0001"
    assert run.bodies(ev.Judged) == [verdict]
    assert oom_kills(hosts) == kills
