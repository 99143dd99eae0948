"""Two-node jobs on NFS, and faults of their ranks."""

import re

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.heartbeat import decode
from ciuic.states import Cause, VerdictKind
from tests.hosts.cluster import Hosts
from tests.hosts.project import LOOP_SETTINGS, Project


@pytest.mark.parametrize("version", [3, 4])
def test_nfs_has_this_version_and_squashes_root(hosts: Hosts, projects, version: int) -> None:
    project = projects(f"nfs{version}")
    assert f"vers={version}" in hosts.run("n1", f"findmnt --noheadings -o options /nfs{version}")
    assert b"Permission denied" in hosts.call("n1", f"ls {project.path}").stderr
    assert project.shell("ls", guest="n1") == "runs"


def test_a_job_has_a_memory_limit_and_its_own_shared_memory(hosts: Hosts, project: Project) -> None:
    look = (
        "touch /dev/shm/own; cat /sys/fs/cgroup$(sed 's/^0:://; s,/step_.*,,' /proc/self/cgroup)/memory.max"
    )
    project.write("look.sh", look)
    assert project.shell("srun --nodelist=n1 --mem=100M sh look.sh") == str(100 << 20)
    assert "own" not in hosts.run("n1", "ls /dev/shm")


@pytest.mark.parametrize("program", ["standin", "script"])
@pytest.mark.parametrize("project", ["nfs3", "nfs4"], indirect=True)
def test_killed_ranks_restart_in_the_same_job(project: Project, program: str) -> None:
    project.supervise()
    run = getattr(project, program)()
    ranks = run.training()
    assert [rank["node"] for rank in ranks] == ["n1", "n2"]
    assert run.undisturbed()
    for number in (1, 0):
        saved = run.bodies(ev.CheckpointSeen)[-1].step
        verdict, back = run.kill(ranks[number])
        assert (verdict.verdict, verdict.cause) == (VerdictKind.CRASHED, Cause.SIGNAL)
        assert (verdict.suspects[0], verdict.nodes[0]) == (number, ranks[number]["node"])
        assert (back.attempt, back.generation) == (1, verdict.generation + 1)
        assert back.step > saved > 0
        ranks = run.training()
    assert len(run.bodies(ev.Judged)) == 2
    run.ciuic("cancel")
    run.until(ev.StateChanged, state="cancelled")
    project.until(lambda: not project.shell("squeue --noheader"), "an empty queue")


@pytest.mark.parametrize("victims", ["rank", "rank and agent"])
def test_an_oom_kill_is_blamed_on_memory_and_excludes_no_node(
    hosts: Hosts, project: Project, victims
) -> None:
    project.supervise()
    run = project.script()
    rank, at = run.training()[1], run.newest()
    node, expected = rank["node"], [rank["pid"]]
    agent = decode(hosts.call("server", f"cat {run.path}/attempts/0001/beats/{node}").stdout).pid
    if victims == "rank and agent":  # the kernel then picks the agent first
        hosts.run(node, f"choom -n 1000 -p {agent} && choom -n 0 -p {rank['pid']}")
        expected.insert(0, agent)
    hosts.run(node, f"kill -USR2 {rank['pid']}")
    verdict, back = run.recovered(at, 240)
    killed = [pid for pid in hosts.oom_victims(node) if pid in (rank["pid"], agent)]
    assert killed[: len(expected)] == expected
    assert verdict.cause == Cause.HOST_OOM
    assert back.attempt == (2 if agent in killed else 1)
    assert not any(attempt.exclude for attempt in run.bodies(ev.AttemptIntended))
    assert "memory" in run.ciuic("explain")
    run.training()


def test_checkpoints_of_a_script_keep_their_step_in_a_new_attempt(project: Project) -> None:
    project.supervise()
    run = project.script()
    run.training()
    run.ciuic("pause")
    paused = run.until(ev.StateChanged, state="paused")
    run.ciuic("resume")
    run.until(ev.CheckpointSeen, paused.seq, attempt=2)
    run.training()
    run.assert_checkpoints_have_steps()


@pytest.mark.parametrize("project", ["nfs3", "nfs4"], indirect=True)
def test_doctor_sees_the_writes_of_other_nodes(project: Project) -> None:
    said = project.shell("srun --nodelist=n1,n3 --mem=600M ciuic doctor", check=False)
    assert len(re.findall(r"(?i)\bok +storage\.lag", said)) == 2, said
    assert len(re.findall(r"(?i)\bok +machine\.remove-ipc", said)) == 2, "these jobs have their own /dev/shm"
    assert project.shell("ls -A runs", guest="server") == ""


@pytest.mark.parametrize("project", ["nfs3", "nfs4"], indirect=True)
def test_the_search_for_checkpoints_does_not_hide_a_directory_that_another_node_makes(
    project: Project,
) -> None:
    script = "#!/bin/bash\n#SBATCH --nodes=2 --mem=600M\nsrun -N1 -n1 --relative=1 mkdir out\ntest -d out\n"
    project.write("job.sbatch", script)
    project.supervise()
    run = project.submit("job.sbatch", *LOOP_SETTINGS)
    run.until(ev.AttemptEnded)
    assert run.undisturbed()
