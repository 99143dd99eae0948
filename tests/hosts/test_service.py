"""What keeps the supervisor running: both systemd units, cron and scrontab."""

import json
from collections.abc import Callable

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause
from tests.hosts.cluster import USER, Hosts
from tests.hosts.project import LOOP, LOOP_SETTINGS, UNIT, Project

Systemctl = Callable[..., str]


@pytest.fixture(params=["user", "system"])
def systemctl(hosts: Hosts, project: Project, request: pytest.FixtureRequest) -> Systemctl:
    """Installs and starts the unit. Returns the function that controls it."""
    if request.param == "system":
        project.install_system_unit()
        return lambda words, **options: hosts.run("login", f"systemctl {words}", **options)
    hosts.run("login", f"loginctl enable-linger {USER}")
    project.afterwards(f"loginctl disable-linger {USER}")

    def control(words: str, **options: str) -> str:
        return hosts.run("login", f"systemctl --user {words}", user=USER, **options)

    hosts.run("login", f"ciuic service install --root {project.root}", user=USER)
    project.cleanup.callback(hosts.run, "login", "ciuic service uninstall", user=USER)
    control(f"enable --now {UNIT}")
    return control


def configure(project: Project, systemctl: Systemctl, setting: str) -> None:
    systemctl(f"edit --stdin {UNIT}", stdin=f"[Service]\n{setting}\n")
    project.cleanup.callback(systemctl, f"revert {UNIT}")
    systemctl(f"restart {UNIT}")


def submits_a_job(project: Project) -> None:
    run = project.create()
    assert run.until(ev.AttemptSubmitted).epoch == project.supervisor()["epoch"]
    run.training()
    assert run.undisturbed()


def test_the_watchdog_replaces_a_stopped_supervisor(hosts: Hosts, project: Project, systemctl) -> None:
    configure(project, systemctl, "WatchdogSec=15\nTimeoutAbortSec=5")
    first = project.supervisor()
    hosts.run("login", f"kill -STOP {first['pid']}")
    second = project.supervisor(first["epoch"])
    assert "Watchdog timeout" in hosts.run("login", f"journalctl --since=@{first['since']:.0f} --grep={UNIT}")
    submits_a_job(project)  # takes longer than the watchdog's period
    assert systemctl(f"show --value -p MainPID {UNIT}") == str(second["pid"])
    assert systemctl(f"show --value -p NRestarts {UNIT}") == "1"


def test_an_oom_kill_in_a_local_job_leaves_the_supervisor(hosts: Hosts, project: Project, systemctl) -> None:
    configure(project, systemctl, "MemoryMax=500M")
    supervisor = project.supervisor()
    project.shell("mkdir out")
    job = ("job.executor=local", "job.nodes=1", f"job.command={json.dumps(LOOP.split())}")
    run = project.create(*job, f"job.workdir={project.path}", *LOOP_SETTINGS)
    project.cleanup.callback(run.ciuic, "cancel")
    (rank,), at = run.training(1), run.newest()
    assert UNIT in hosts.run("login", f"cat /proc/{rank['pid']}/cgroup")
    hosts.run("login", f"kill -USR2 {rank['pid']}")
    verdict, _ = run.recovered(at)
    assert verdict.cause == Cause.HOST_OOM
    killed = hosts.oom_victims("login")
    assert supervisor["pid"] not in killed[: killed.index(rank["pid"])]
    survived = systemctl(f"show --value -p MainPID {UNIT}") == str(supervisor["pid"])
    assert survived == (supervisor["pid"] not in killed), "systemd has stopped the unit"


@pytest.mark.parametrize("table", ["cron", "scrontab"])
def test_a_table_entry_brings_a_killed_supervisor_back(hosts: Hosts, project: Project, table: str) -> None:
    service = f"XDG_CONFIG_HOME={project.path} ciuic service"  # the guests do not share home directories

    def stop() -> None:
        project.shell(f"{service} uninstall --{table}")
        holder = project.supervisor(seconds=0)
        hosts.run(holder["host"], f"kill {holder['pid']}", check=False)

    options = "--job-options=--mem=400M" if table == "scrontab" else ""
    project.shell(f"{service} install --{table} {options}")
    project.cleanup.callback(stop)
    first = project.supervisor(seconds=300)
    assert (first["host"] == "login") == (table == "cron")
    hosts.run(first["host"], f"kill -KILL {first['pid']}")
    project.supervisor(first["epoch"], 300)
    submits_a_job(project)


def test_install_and_doctor_warn_of_what_a_logout_ends(hosts: Hosts, project: Project) -> None:
    def install() -> str:
        return hosts.run("login", f"ciuic service install --root {project.root}", user=USER)

    def warnings() -> set[str]:
        said = hosts.run("login", f"ciuic doctor --json --root {project.root}", user=USER, check=False)
        assert "machine.linger" in said, said  # missing if the probe has timed out
        warned = {check["id"] for check in json.loads(said)["findings"] if check["state"] == "warn"}
        return warned & {"machine.linger", "machine.remove-ipc"}

    said = install()
    project.cleanup.callback(hosts.run, "login", "ciuic service uninstall", user=USER)
    assert f"loginctl enable-linger {USER}" in said
    assert "RemoveIPC=no" in said
    assert warnings() == {"machine.linger", "machine.remove-ipc"}

    hosts.run("login", f"loginctl enable-linger {USER}")
    project.afterwards(f"loginctl disable-linger {USER}")
    assert "enable-linger" not in install()
    assert not warnings()
