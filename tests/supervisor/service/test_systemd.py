"""The supervisor as a service: units that systemd accepts, what it is told, what it hands in. No systemd runs here."""

import errno
import getpass
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from ciuic.cli.supervision.commands.service import app
from ciuic.supervisor.service.systemd import credentials
from ciuic.supervisor.service.unit import Unit
from tests.waiting import wait_for

CHECKOUT = Path(__file__).parents[3]
analyze = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None,
    reason="systemd-analyze is missing (Debian: apt-get install systemd)",
)


def service(action: str, folder: Path, **variables: str) -> subprocess.CompletedProcess:
    """The make target, which calls `ciuic service`."""
    given = {
        "ROOT": str(folder / "runs"),
        "HOME": "/home/u",
        "PATH": os.environ["PATH"],
    }
    return subprocess.run(
        ["make", "-s", "-o", f"{sys.prefix}/.ready", f"VENV={sys.prefix}", f"{action}-service"],
        cwd=CHECKOUT,
        env=given | {"DESTDIR": str(folder / "dest")} | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )


FLAVOURS = {
    "user": ({}, "home/u/.config/systemd/user/ciuic-supervisor.service"),
    "system": (
        {"SYSTEM": "1", "RUN_AS": getpass.getuser(), "PREFIX": "/opt/x"},
        "opt/x/lib/systemd/system/ciuic-supervisor.service",
    ),
}


@analyze
@pytest.mark.parametrize("flavour", FLAVOURS)
def test_what_is_installed_is_accepted_by_systemd_and_can_be_removed(flavour, tmp_path) -> None:
    variables, place = FLAVOURS[flavour]
    done = service("install", tmp_path, **variables)
    assert done.returncode == 0, done.stderr
    unit = tmp_path / "dest" / place
    text = unit.read_text()
    assert f"CIUIC_ROOT={tmp_path / 'runs'}" in text
    assert f"ExecStart={sys.prefix}/bin/ciuic supervise" in text
    assert ("User=" + getpass.getuser() in text) == (flavour == "system")
    assert "/shared/runs" not in text
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *(["--user"] if flavour == "user" else []), unit],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
    )
    ours = [line for line in checked.stderr.splitlines() if "ciuic-supervisor" in line]
    assert not ours
    variables = {name: value for name, value in variables.items() if name != "RUN_AS"}  # as it is documented
    assert service("uninstall", tmp_path, **variables).returncode == 0
    assert not unit.exists()
    assert service("uninstall", tmp_path, **variables).returncode == 2  # make's code for a failed recipe


@pytest.mark.parametrize(("system", "version"), [(False, 252), (True, 252), (True, 250), (True, 239)])
def test_the_unit_finds_slurm_and_its_secrets(system, version, tmp_path, monkeypatch) -> None:
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\necho 'systemd {version} ({version}-1.el8)'\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", f'{tmp_path}:.::/opt/a "b"/100%')
    monkeypatch.setenv("SLURM_CONF", "/opt/slurm/slurm.conf")
    unit = Unit(system=system, prefix=Path("/usr"), destdir=tmp_path)
    unit.install(Path("/runs"), "alice" if system else "")
    lines = unit.path.read_text().splitlines()
    assert f'Environment="PATH={tmp_path}:/opt/a \\"b\\"/100%%"' in lines
    assert 'Environment="SLURM_CONF=/opt/slurm/slurm.conf"' in lines
    assert "OOMPolicy=continue" in lines
    assert any(line.startswith("LoadCredential=") for line in lines) == (system and version > 250)
    if version <= 250:
        assert f"EnvironmentFile=-{unit.secrets}" in lines
        assert (tmp_path / "etc/ciuic/supervisor.env").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("root", ["private", "private/runs", "missing"])
def test_root_installs_the_service_for_a_directory_that_it_cannot_read(root, tmp_path, monkeypatch) -> None:
    """As on NFS with root_squash: `private` is visible, but cannot be read or searched."""
    private = tmp_path / "private"
    (private / "runs").mkdir(parents=True)
    real_stat, real_access = os.stat, os.access

    def squashed(path, **options):
        if str(path).startswith(f"{private}/"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", squashed)
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path) != private and real_access(path, mode))
    monkeypatch.setattr(Unit, "secrets", tmp_path / "secrets")
    monkeypatch.setattr(Unit, "_call", lambda *_: None)
    options = ["--system", "--run-as", getpass.getuser(), "--prefix", str(tmp_path)]
    done = CliRunner().invoke(app, ["install", *options, "--root", str(tmp_path / root)])
    assert done.exit_code == (root == "missing"), done.output
    assert (tmp_path / "lib/systemd/system/ciuic-supervisor.service").exists() == (root != "missing")


@analyze
def test_the_system_service_is_hardened() -> None:
    done = subprocess.run(
        [
            "systemd-analyze",
            "security",
            "--offline=true",
            "--threshold=40",
            "supervisor/ciuic/supervisor/supervisor.service",
        ],
        cwd=CHECKOUT,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stdout[-300:]


def test_a_path_that_a_unit_cannot_hold_is_refused(tmp_path) -> None:
    done = service("install", tmp_path, ROOT=f"{tmp_path}/with blank")
    assert done.returncode == 2
    assert "blanks" in done.stderr


def test_each_credential_is_a_variable(tmp_path) -> None:
    (tmp_path / "ciuic_CIUIC_WECOM_KEY").write_text("k-1\n")
    (tmp_path / "other").write_text("x")
    assert credentials({"CREDENTIALS_DIRECTORY": str(tmp_path)}) == {"CIUIC_WECOM_KEY": "k-1"}
    assert credentials({}) == {}


def test_ready_comes_after_the_first_look_and_a_reload_takes_all_up_afresh(
    harness, tmp_path, tmp_path_factory
) -> None:
    """On a real socket, with a key that only systemd knows."""
    run, gate = harness.standin_at(3)
    hand_in = tmp_path_factory.mktemp("credentials")
    (hand_in / "ciuic_CIUIC_WECOM_KEY").write_text(harness.bot.key)
    heard: list[str] = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.settimeout(60)
        listening.bind(str(tmp_path / "notify"))
        process = harness.supervise(
            NOTIFY_SOCKET=str(tmp_path / "notify"), CREDENTIALS_DIRECTORY=str(hand_in), CIUIC_WECOM_KEY=""
        )

        def hear(word: str) -> None:
            while word not in heard:
                heard.extend(listening.recv(4096).decode().splitlines())

        hear("READY=1")
        status = [line for line in heard if line.startswith("STATUS=1 of 1 runs managed")]
        assert status, f"not ready before the run was looked at: {heard}"
        heard.clear()
        process.send_signal(signal.SIGHUP)
        hear("RELOADING=1")
        assert any(line.startswith("MONOTONIC_USEC=") for line in heard)
        hear("READY=1")
        assert heard.count("WATCHDOG=1") >= 1
        assert process.poll() is None
        gate.open()
        run.wait_for_end()
        wait_for(lambda: harness.bot.messages, what="the notice, sent with the key of the credential")
        while select.select([listening], [], [], 0)[0]:
            listening.recv(4096)  # nobody read for a while: in a full queue the next word would be lost
        process.send_signal(signal.SIGTERM)
        hear("STOPPING=1")
        assert process.wait(60) == 0


def test_a_mistyped_root_is_said_not_made(tmp_path) -> None:
    wrong = tmp_path / "typo"
    command = [sys.executable, "-P", "-m", "ciuic", "supervise", "--once", "--root", wrong]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 1
    assert "is not a directory" in done.stderr
    assert not wrong.exists()
