"""Faults of machines: a compute node, the file server and the login node."""

import re
import time

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause, VerdictKind
from tests.hosts.cluster import USER, Hosts
from tests.hosts.project import Project

OUTAGE_S = 60  # several times the silence after which a node counts as lost


@pytest.mark.parametrize(
    ("project", "program", "spares", "rank"),
    [
        ("nfs3", "standin", 1, 1),
        ("nfs4", "standin", 0, 1),
        ("nfs3", "script", 0, 1),
        ("nfs3", "script", 0, 0),
    ],
    indirect=["project"],
)
def test_a_node_that_loses_power_is_replaced(hosts: Hosts, project: Project, program, spares, rank) -> None:
    project.supervise()
    run = getattr(project, program)(f"job.spare_nodes={spares}")
    lost, at = run.training()[rank]["node"], run.newest()
    hosts.power_off(lost)
    verdict, back = run.recovered(at, 300)
    assert (verdict.verdict, verdict.cause) == (VerdictKind.NODE_LOST, Cause.NODE_FAILURE)
    assert verdict.nodes == (lost,)
    assert back.attempt == (1 if spares else 2)
    assert run.bodies(ev.GenerationResumed)[-1].step > 0
    assert lost not in {rank["node"] for rank in run.training()}
    assert len(run.bodies(ev.Judged)) == 1
    if not spares:
        assert run.bodies(ev.AttemptIntended)[-1].exclude == (lost,)
        waited = run.until(ev.AttemptSubmitted, at).time - run.until(ev.Judged, at).time
        assert waited < 30, "the next job waited for Slurm to give up the node"
        run.ciuic("cancel", "--wait=90")
        assert "would remove" in run.ciuic("rm", "--dry-run")
        assert "COMPLETING" in hosts.run("server", "squeue --format=%T"), "the first job waits for its node"


def test_a_file_server_outage_restarts_nothing(hosts: Hosts, projects) -> None:
    standins, scripts = [], []
    for project in projects("nfs3"), projects("nfs4"):
        project.supervise()
        standins.append(project.standin())
        scripts.append(project.script())
    runs = standins + scripts
    before = [[rank["pid"] for rank in run.training()] for run in runs]
    hosts.run("server", "systemctl stop nfs-server")
    time.sleep(OUTAGE_S)
    hosts.run("server", "systemctl start nfs-server")
    for run in runs:
        run.until(ev.CheckpointSeen, run.newest(), 300)  # the server's grace period is 90 s
    assert [[rank["pid"] for rank in run.training()] for run in runs] == before
    for run in runs:
        assert run.undisturbed(), run.path
    for run in scripts:
        run.assert_checkpoints_have_steps()


@pytest.mark.parametrize("program", ["standin", "script"])
def test_ranks_stay_watched_after_a_logout_on_their_node(hosts: Hosts, project: Project, program) -> None:
    project.supervise()
    run = getattr(project, program)()
    before = run.training()[1]
    assert before["node"] == "n2"
    assert "ciuic" in hosts.run("n2", "ls /dev/shm")
    hosts.run("n2", "touch /dev/shm/marker", user=USER)
    project.until(lambda: "marker" not in hosts.run("n2", "ls /dev/shm"), "logind's removal")
    removed, after = run.training()[1], run.training()[1]
    assert after["pid"] == before["pid"]
    assert after["step"] > removed["step"]
    assert run.undisturbed()

    at = run.newest()
    hosts.run("n2", f"kill -STOP {after['pid']}")
    verdict, back = run.recovered(at, 240)
    assert (verdict.verdict, verdict.suspects[0], back.attempt) == (VerdictKind.HUNG, 1, 1)
    run.training()


@pytest.mark.parametrize("project", ["nfs3", "nfs4"], indirect=True)
def test_a_job_outlives_a_reboot_of_the_login_node(hosts: Hosts, project: Project) -> None:
    project.install_system_unit()
    run = project.standin()
    before, epoch = run.training(), project.supervisor()["epoch"]
    hosts.run("login", "sync")
    hosts.power_off("login")
    hosts.boot("login")
    project.supervisor(epoch, 300)
    after = run.training()
    assert [rank["pid"] for rank in after] == [rank["pid"] for rank in before]
    assert after[0]["step"] > before[0]["step"]
    assert run.undisturbed()
    verdict, back = run.kill(after[1])
    assert (verdict.cause, back.attempt, back.generation) == (Cause.SIGNAL, 1, 2)


def test_a_dead_hosts_directory_delegations_cost_no_healthy_node(hosts: Hosts, project: Project) -> None:
    project.supervise()
    run = project.standin("job.sbatch.nodelist=n1,n2")
    rank, at = run.training()[1], run.newest()
    folders = f"{project.root}/*/attempts/0001/peers*"

    def delegated() -> bool:
        hosts.run("n3", f"ls {folders}; sleep 1; ls -l {folders}", user=USER)
        clients = hosts.run("server", "cd /proc/fs/nfsd/clients; grep -aH . */info */states")
        [own] = re.findall(r"(?m)^(\S+)/info:name:.* n3\b", clients)
        return bool(re.search(rf'(?m)^{own}/states:.*type: deleg.*"0001/peers"', clients))

    project.until(delegated, "n3's delegation")
    hosts.power_off("n3")
    hosts.run(rank["node"], f"kill -KILL {rank['pid']}")
    verdict, back = run.recovered(at, 300)
    assert (verdict.verdict, back.attempt, back.generation) == (VerdictKind.CRASHED, 1, 2)
    assert "did not run for" in project.shell(f"cat {project.root}/*/attempts/0001/logs/*.log")
