"""`ciuic run --follow --id` on NFS, without Slurm or a separate supervisor. `-rP` shows how long each wait took."""

import json
import re
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from pathlib import PurePosixPath
from typing import Any

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause
from tests.hosts.cluster import NODES, PYTHON, SOURCE, USER
from tests.hosts.project import LOOP_SETTINGS, Project, Run

SETTINGS = (*LOOP_SETTINGS, "monitor.hang_floor_s=300")  # a wait at the gate is no hang
MOUNTS = ("nfs3", "nfs3-nolock", "nfs4-files")
DIRECTORY_DELEGATIONS = "/sys/module/nfsv4/parameters/directory_delegations"


class Job:
    """The commands of one run of guest/gated.py. `guests`: where each node was last started."""

    def __init__(self, project: Project, mount: str) -> None:
        self.project, self.hosts, self.mount = project, project.hosts, mount
        self.run, self.nodes, self.user = Run(project, "job"), 2, USER
        self.guests: dict[int, str] = {}
        self._units: dict[int, str] = {}
        project.runs.append(self.run)
        project.shell("mkdir out trace", guest="server")
        project.cleanup.callback(self._close)

    def start(self, guests: dict[int, str]) -> None:
        """At the same moment."""
        self.hosts.boot(*guests.values())
        self.guests |= guests
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start, guests))

    def _start(self, node: int) -> None:
        path, unit = self.project.path, f"job-{self.project.path.name}-{secrets.token_hex(4)}"
        self._units[node] = unit
        if self.mount == "nfs3-nolock":
            mount = f"mount -o vers=3,nolock,nosharecache server:/export{path} {path}"
            self.hosts.run(self.guests[node], f"grep -q '{path} .*nolock' /proc/mounts || {mount}")
        if self.mount == "nfs4-files":
            self.hosts.run(self.guests[node], f"echo N >{DIRECTORY_DELEGATIONS}")
        variables = f"-E NNODES={self.nodes} -E NODE_RANK={node}" * (self.nodes > 1)
        options = " ".join(f"--set='{item}'" for item in SETTINGS)
        options += " --executor local" * (self.nodes == 1)  # the guests have sbatch
        command = f"ciuic run --follow --id JOB {options} -- {PYTHON} {SOURCE}/tests/hosts/guest/gated.py"
        service = f"systemd-run --remain-after-exit --unit {unit} --uid {self.user} {variables}"
        self.hosts.run(self.guests[node], f'{service} sh -c "cd {path} && exec {command}"')

    def _close(self) -> None:
        for guest in filter(self.hosts.is_on, NODES):
            print(
                self.hosts.run(
                    guest, f"journalctl -q -o short-unix -u 'job-{self.project.path.name}-*'", check=False
                )
            )
            stop = f"systemctl kill -s KILL 'job-*'; systemctl stop 'job-*'; umount -l {self.project.path}"
            self.hosts.run(guest, f"{stop}; echo Y >{DIRECTORY_DELEGATIONS}", check=False)

    def until(self, condition: Callable[[], object], what: str, seconds: float = 240) -> None:
        began = time.monotonic()
        self.project.until(condition, what, seconds)
        print(f"{time.time() % 1000:.1f} after {time.monotonic() - began:.0f} s: {what}")

    def processes(self) -> list[dict[str, Any]]:
        """All that have run the program, by start and node."""
        lines = self.hosts.run("server", f"cat {self.project.path}/trace/*", check=False).splitlines()
        return sorted(map(json.loads, lines), key=lambda item: (item["at"], item["node"]))

    def allow(self, step: int) -> None:
        self.project.shell(f"echo {step} 1<>gate", guest="server")

    def trains(self, resumed: int, held: int) -> None:
        """All nodes start from step `resumed`, and train until the gate holds them."""

        def newest(field: str) -> list[int]:
            return [item[field] for item in self.processes()[-self.nodes :]]

        self.until(lambda: newest("resumed") == [resumed] * self.nodes, f"a start from step {resumed}")
        self.allow(held)
        self.until(lambda: newest("step") == [held] * self.nodes, f"step {held}")
        self.run.until(ev.CheckpointSeen, step=held - held % 5)
        self.until(lambda: len(self.run.bodies(ev.Recovered)) == len(self.causes()), "the recovery's record")

    def terminate(self, node: int, step: int) -> None:
        """SIGTERM to its command, so that the program saves this step."""
        self.hosts.run(self.guests[node], f"systemctl kill --kill-whom=main {self._units[node]}")
        self.until(lambda: all(item["asked"] for item in self.processes()[-self.nodes :]), "the save signals")
        self.allow(step)
        assert self.exit_code(node) == 143

    def power_off(self, *nodes: int) -> None:
        """The delegation of a file that the successor needs would block it for 90 s."""
        states = self.hosts.run("server", "cat /proc/fs/nfsd/clients/*/states", check=False)
        delegated = dict(re.findall(r'type: deleg.*:(\d+)", filename: "(.*)"', states))
        written = "lock sigterm *.json *.jsonl .supervisor/*/* saves/* metrics/* attempts/*/{alive,beats}/*"
        inodes = self.hosts.run("server", f"cd {self.run.path}; stat -c %i {written}").split()
        assert [delegated[inode] for inode in inodes if inode in delegated] == []
        for node in nodes:
            self.hosts.power_off(self.guests[node])

    def exit_code(self, node: int) -> int:
        def show(name: str) -> int:
            return int(self.hosts.run(self.guests[node], f"systemctl show -P {name} {self._units[node]}"))

        self.until(lambda: show("ExecMainCode"), f"the exit of node {node}")
        return show("ExecMainStatus")

    def supervising(self) -> int:
        host = json.loads(self.hosts.run("server", f"cat {self.run.path}/.supervisor/*/lock"))["host"]
        return next(node for node, guest in self.guests.items() if guest == host)

    def causes(self) -> list[Cause]:
        return [verdict.cause for verdict in self.run.bodies(ev.Judged)]

    def finish(self, *starts: tuple[int, int]) -> None:
        """Complete the run and repeat its commands. `starts`: the first and last step of every start."""
        self.allow(50)
        assert {self.exit_code(node) for node in self.guests} == {0}
        self.start(self.guests)
        assert {self.exit_code(node) for node in self.guests} == {0}
        processes = self.processes()
        for node in self.guests:
            assert (
                tuple((item["resumed"], item["step"]) for item in processes if item["node"] == node) == starts
            )
        for old, new in combinations(processes, 2):
            assert old["at"] == new["at"] or old["seen"] < new["began"], "two trainings at once"
        numbers = [event.seq for event in self.run.events()]
        assert numbers == list(range(1, len(numbers) + 1)), "two writers of the journal"
        assert self.hosts.run("server", f"ls -A {self.project.root} | grep job") == "job"


@pytest.fixture
def job(projects: Callable[[str], Project], request: pytest.FixtureRequest) -> Job:
    """With "nfs4-files" no directory is delegated, as on older kernels."""
    return Job(projects(request.param[:4]), request.param)


@pytest.mark.parametrize("job", [*MOUNTS, "nfs4"], indirect=True)
def test_two_nodes_survive_the_loss_of_a_rank_of_the_supervisor_and_of_all(job: Job) -> None:
    job.start({0: "n1", 1: "n2"})
    job.trains(0, 7)

    job.hosts.run("n2", f"kill -KILL {job.processes()[-1]['pid']}")
    job.trains(5, 17)
    assert job.causes() == [Cause.SIGNAL]

    job.power_off(lost := job.supervising())
    job.start({lost: "n3"})
    job.trains(15, 27)
    assert [verdict.nodes for verdict in job.run.bodies(ev.Judged)[1:]] == [(str(lost),)]

    job.terminate(node := job.supervising(), 28)
    job.start({node: job.guests[node]})
    job.trains(28, 37)
    assert job.causes() == [Cause.SIGNAL, Cause.NODE_FAILURE]

    job.power_off(0, 1)
    job.start({0: "n2", 1: "n1"})
    job.trains(35, 47)
    job.finish((0, 7), (5, 17), (15, 28), (28, 37), (35, 50))
    assert job.causes() == [Cause.SIGNAL, Cause.NODE_FAILURE, Cause.NODE_FAILURE]


@pytest.mark.parametrize("job", MOUNTS, indirect=True)
def test_one_machine_is_continued_on_another_after_sigterm_and_after_a_power_loss(job: Job) -> None:
    job.nodes = 1
    job.start({0: "n1"})
    job.trains(0, 7)

    job.terminate(0, 8)
    job.start({0: "n2"})
    job.trains(8, 17)

    job.power_off(0)
    job.start({0: "n1"})  # with what it has cached of the run
    job.trains(15, 27)
    job.finish((0, 8), (8, 17), (15, 50))
    assert job.causes() == [Cause.NODE_FAILURE]


@pytest.mark.parametrize(("job", "nodes"), [("nfs3", 1), ("nfs4", 2)], indirect=["job"])
def test_root_is_supervised_although_the_server_maps_it_to_nobody(job: Job, nodes: int) -> None:
    def as_root(command: str) -> str:
        return job.hosts.run("n1", f"cd {job.project.path} && ciuic {command} job 2>&1")

    job.nodes, job.user = nodes, "root"
    job.project.shell("chmod 777 . out trace runs", guest="server")
    job.start(dict(enumerate(NODES[:nodes])))
    job.trains(0, 7)
    assert job.hosts.run("server", f"stat -c %U {job.run.path}") == "nobody"

    job.hosts.run(NODES[nodes - 1], f"kill -KILL {job.processes()[-1]['pid']}")
    job.trains(5, 17)
    job.terminate(0, 18)
    job.start({0: "n1"})
    job.trains(18, 27)
    job.terminate(0, 28)
    as_root("pause")
    job.start({0: "n3"})
    assert {job.exit_code(node) for node in job.guests} == {77}
    job.hosts.run("login", f"cd {job.project.path} && ciuic resume job")
    job.start(job.guests)
    job.finish((0, 7), (5, 18), (18, 28), (28, 50))
    assert job.causes() == [Cause.SIGNAL]
    as_root("rm")


def test_a_new_name_is_seen_below_a_delegated_directory(project: Project) -> None:
    def python(code: str) -> str:
        return project.shell(f'{PYTHON} -c "from ciuic.system.nfs import *; {code}"')

    def delegated(name: str) -> bool:
        project.shell(f"touch {name}/own; rm {name}/own; stat --cached=never {name}")
        states = project.hosts.run("server", "cat /proc/fs/nfsd/clients/*/states", check=False)
        return bool(re.search(rf'type: deleg.*/{PurePosixPath(name).name}"', states))

    old = f"old-{project.path.name}"
    project.shell(f"mkdir {old}")
    project.until(lambda: delegated(str(project.path)) and delegated(old), "both delegations")
    project.shell(f"touch {old}/a", guest="server")  # recalls that of the inner directory
    project.shell(f"mv {old} new; ls new; test ! -e new/b")
    project.shell("touch new/b", guest="server")
    assert python("print(exists(Path('new/b')))") == "True"
    project.shell("ls new")
    project.shell("touch new/c", guest="server")
    assert python("print(*sorted(names(Path('new'))))") == "a b c"
