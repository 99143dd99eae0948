"""A program that leaks until the kernel kills its whole job at Slurm's memory limit."""

from itertools import pairwise

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.warnings import Warned
from tests.hosts.cluster import PYTHON, SOURCE, Hosts
from tests.hosts.project import Project

START_S = 600  # the guests read torch through hostfs
SCRIPT = f"""\
#!/bin/bash
#SBATCH --job-name=leak --nodes=1 --mem=900M --time=60
{PYTHON} {SOURCE}/tests/hosts/guest/leak.py
"""


def test_a_leak_is_announced_and_its_state_outlives_the_oom_kill(hosts: Hosts, project: Project) -> None:
    project.write("job.sbatch", SCRIPT)
    project.supervise()
    run = project.submit("job.sbatch")
    warned = run.until(Warned, seconds=START_S, topic="memory")
    forecast = warned.body.reason.args
    node, pid = forecast["node"], run.status()["ranks"][0]["pid"]
    assert forecast["used"] < forecast["limit"] == (900 << 20) / 1e9
    assert run.undisturbed()
    assert not run.bodies(ev.CheckpointSeen)

    # As in a container, the kill takes every process: also the agent and its snapshot server.
    group = f"/sys/fs/cgroup$(sed 's/^0:://; s,/task_.*,,' /proc/{pid}/cgroup)"
    hosts.run(node, f"echo 1 >{group}/memory.oom.group")
    failed = run.until(ev.Judged, warned.seq, START_S)
    assert pid in hosts.oom_victims(node)
    (written,) = [seen for seen in run.events(ev.CheckpointSeen) if seen.seq < failed.seq]
    assert written.body.flushed
    assert [item.seq for item in run.events(Warned) if item.seq < written.seq] == [warned.seq]

    resumed = run.until(ev.GenerationResumed, failed.seq, START_S, attempt=2).body
    assert (resumed.step, resumed.tier) == (written.body.step, "disk")

    def last_step_before_the_kill() -> int | None:
        steps = map(int, project.shell("cat steps", guest="server").split())
        return next((before for before, after in pairwise(steps) if after <= before), None)

    last = project.until(last_step_before_the_kill, "a repeated step")
    assert 0.8 * last < resumed.step <= last  # training went on after the write, for a few steps
    assert run.status()["warning"] is None
