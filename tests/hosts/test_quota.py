"""A kernel quota that `statvfs` does not show: the user is warned before a save fails, and the state is kept."""

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.warnings import Warned
from tests.hosts.cluster import PYTHON, SOURCE, USER, Hosts
from tests.hosts.project import Project

START_S = 600  # the guests read torch through hostfs
LIMIT_KIB = 7800  # 2.6 checkpoints of large_saves.py


def limited_folder(project: Project, guest: str) -> str:
    """An empty ext4 of 64 MB with quotas. The server's is mounted on n1."""
    hosts, folder = project.hosts, f"/srv/{project.path.name}"
    project.afterwards(f"umount --lazy {folder}; rm {folder}.img", guest)
    hosts.run(
        guest,
        f"modprobe -a loop quota_v2 && mkdir {folder} && mkfs.ext4 -q -O quota,project {folder}.img 64M && "
        f"mount -o loop,usrquota,grpquota,prjquota {folder}.img {folder} && chown {USER}: {folder}",
    )
    if guest == "server":
        project.afterwards(f"exportfs -u n1:{folder}; systemctl stop rquotad", guest)
        project.afterwards(f"umount --lazy {folder}", "n1")
        hosts.run(
            guest,
            f"exportfs -o rw,sync,no_subtree_check n1:{folder} && systemd-run -u rquotad rpc.rquotad -F",
        )
        hosts.run("n1", f"mkdir {folder} && mount server:{folder} {folder}")
    return folder


@pytest.mark.parametrize(
    ("guest", "owner"),
    [
        ("n1", f"-u {USER}"),
        ("n1", f"-g {USER}"),
        ("n1", "-P 7"),
        ("server", f"-u {USER}"),
        ("server", f"-g {USER}"),
    ],
)
def test_each_kind_of_quota_limits_the_free_space(hosts: Hosts, project: Project, guest, owner) -> None:
    def free() -> int:
        code = f'from ciuic_hook.shared.saves.space import free_space; print(free_space("{folder}/out"))'
        return int(project.shell(f"{PYTHON} -c '{code}'", guest="n1"))

    folder = limited_folder(project, guest)
    hosts.run(guest, f"install -d -o {USER} -g {USER} {folder}/out && chattr -p 7 +P {folder}/out")
    project.shell(f"dd if=/dev/urandom of={folder}/out/data bs=1M count=1 conv=fsync", guest="n1")
    assert free() > 40 << 20
    hosts.run(guest, f"setquota {owner} 0 5120 0 0 {folder}")
    assert free() == pytest.approx(4 << 20, rel=0.01)
    if "-P" not in owner:  # `statvfs` shows a project's soft limit at once
        hosts.run(guest, f"setquota {owner} 512 5120 0 0 {folder}")
        assert free() == pytest.approx(4 << 20, rel=0.01), "within the grace time"
        hosts.run(guest, f"setquota -T {owner} 1 unset {folder}")
        project.until(lambda: free() == 0, "the end of the grace time")


@pytest.mark.parametrize("guest", ["n1", "server"], ids=["ext4", "nfs"])
def test_a_users_quota_is_announced_and_the_state_is_kept(hosts: Hosts, project: Project, guest) -> None:
    folder = limited_folder(project, guest)
    hosts.run(guest, f"setquota -u {USER} 0 {LIMIT_KIB} 0 0 {folder}")
    project.shell(
        f"cp {SOURCE}/tests/programs/large_saves.py {SOURCE}/tests/programs/gate.py . && ln -s {folder} out"
    )
    # A gate of tests/programs/gate.py holds step 21 for as long as this unit has it open.
    project.shell("mkdir gates && mkfifo 'gates/0.step-21-*.fifo'", guest="n1")
    holder = f"gate-{project.path.name}"
    hosts.run(
        "n1",
        f"systemd-run --unit {holder} --uid {USER} sh -c 'exec sleep 1h 3<>\"{project.path}/gates/0.step-21-*.fifo\"'",
    )
    project.afterwards(f"systemctl stop {holder}", "n1")
    project.write(
        "job.sbatch", f"#!/bin/bash\n#SBATCH --nodelist=n1 --time=60\n{PYTHON} large_saves.py keep 2\n"
    )
    project.supervise()
    run = project.submit("job.sbatch")

    warned = run.until(Warned, seconds=START_S, topic="disk").body
    assert warned.reason.startswith(f"the save at step 30 will fail: {project.path}/out has 1.9 MB free")
    assert run.undisturbed()
    hosts.run("n1", f"systemctl stop {holder}")
    run.until(ev.StateChanged, seconds=START_S, state="failed")
    assert {item.cause for item in run.bodies(ev.Judged)} == {"disk-full"}
    assert run.status()["newest_checkpoint"]["step"] == 30

    hosts.run(guest, f"setquota -u {USER} 0 0 0 0 {folder}")
    at = run.newest()
    run.ciuic("resume")
    run.until(ev.StateChanged, at, START_S, state="completed")
    assert {item.step for item in run.bodies(ev.GenerationResumed, at)} == {30}
