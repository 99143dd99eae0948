"""The supervisor as a job of Slurm's scrontab."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.service.crontab import log_of
from tests.cluster.conftest import KEY
from tests.commands import run_ciuic
from tests.waiting import wait_for

OTHER = "#SCRON --job-name=other --time=5\n0 3 1 1 * true\n"


@pytest.mark.timeout(900)  # Slurm starts an entry only at a full minute
def test_scrontab_keeps_a_supervisor_whose_jobs_inherit_nothing_of_its_own(
    site, field, tmp_path_factory
) -> None:
    config = tmp_path_factory.mktemp("config") / "100% one's"  # no file in tmp_path may hold the key
    (config / "ciuic").mkdir(parents=True)
    (config / "ciuic/supervisor.env").write_text(f"CIUIC_WECOM_KEY={KEY}\n")
    field.log = log_of(field.root.path)

    def service(*arguments: str) -> subprocess.CompletedProcess:
        return run_ciuic(
            "service", *arguments, "--scrontab", env=field.environment | {"XDG_CONFIG_HOME": str(config)}
        )

    def jobs(*options: str) -> list[str]:
        return site.run("squeue", "--me", "--name=ciuic-supervisor", "--noheader", "-o%i", *options).split()

    def supervisor(epoch: int) -> int:
        def look() -> int:
            holder = current_holder(field.root)
            return holder.pid if holder and holder.epoch == epoch else 0

        return wait_for(look, 300, lambda: f"supervisor {epoch}\n{site.run('squeue', '--long')}")

    assert "ScronParameters=enable" in service("install").stderr
    site.configure(ScronParameters="enable")
    assert service("install").returncode == service("uninstall").returncode == 0  # without a table
    subprocess.run(["scrontab", "-"], input=OTHER, text=True, check=True)
    assert "Invalid partition" in service("install", "--job-options", "--partition=none").stderr
    install = ("install", "--job-options", "--partition=short --time=30")
    assert service(*install).returncode == 0
    [job] = jobs()
    assert service(*install).returncode == 0
    assert jobs() == [job]

    os.kill(supervisor(1), signal.SIGKILL)
    pid = supervisor(2)
    assert jobs("--state=RUNNING") == [job]
    names = [item.partition("=")[0] for item in Path(f"/proc/{pid}/environ").read_text().split("\0")]
    assert [name for name in names if name.startswith(("SLURM", "SRUN"))] == ["SLURM_CONF"]
    run = field.create(field.config(run={"steps": 10}))
    assert field.until_end(run) == "completed"
    wait_for(lambda: field.robot.messages, what="the notice, sent with the key of supervisor.env")

    site.run("scancel", "--me", "--name", "ciuic-supervisor")
    wait_for(lambda: not jobs(), what="the end of the cancelled job")
    assert "#DISABLED: * * * * *" in site.run("scrontab", "-l")
    assert service(*install).returncode == 0
    assert "#DISABLED" not in site.run("scrontab", "-l")
    supervisor(3)

    assert service("uninstall").returncode == 0
    assert site.run("scrontab", "-l") == OTHER.strip()
    assert jobs() == jobs("--state=RUNNING") != []
    site.run("scancel", "--me", "--name", "ciuic-supervisor")
    wait_for(lambda: current_holder(field.root) is None, what="the end of the supervisor")
    site.run("scrontab", "-r")
