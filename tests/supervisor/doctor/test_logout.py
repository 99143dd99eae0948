"""What logind does at a logout, and what doctor, `service install` and preflight say about it."""

import os
import pwd
from pathlib import Path

import pytest
from typer.testing import CliRunner

from ciuic.agent.startup import preflight_child
from ciuic.cli.supervision import doctor_probe as probes
from ciuic.cli.supervision.commands.service import app
from ciuic.messages import Message
from ciuic.node import logind
from ciuic.node.logind import Logind, read_logind
from ciuic.node.preflight import judge
from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.logout import judge_logout
from ciuic.supervisor.service.unit import Unit

MAIN, DROP_INS = "etc/systemd/logind.conf", "systemd/logind.conf.d"
STRICT = Logind(user="alice", lingers=False, removes_ipc=True, kills_processes=True)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Makes a machine with systemd from files. Its `loginctl` prints the file `running`, if there is one."""
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    (tmp_path / "loginctl").write_text(f"#!/bin/sh\ncat {tmp_path}/running\n")
    (tmp_path / "loginctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(logind, "_ASK_S", 60.0)
    users = {
        name: pwd.struct_passwd((name, "", uid, 0, "", "", "")) for name, uid in [("alice", 1000), ("d", 2)]
    }
    monkeypatch.setattr(pwd, "getpwnam", users.__getitem__)

    def make(files: dict[str, str]) -> Path:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return tmp_path

    return make


@pytest.mark.parametrize(
    ("files", "removes", "kills"),
    [
        ({}, True, False),
        ({MAIN: "[Login]\n#RemoveIPC=no\n; KillUserProcesses=yes"}, True, False),
        ({MAIN: " RemoveIPC = No \r\nKillUserProcesses=on"}, False, True),
        ({"usr/lib/systemd/logind.conf": "RemoveIPC=no"}, False, False),
        ({"usr/lib/systemd/logind.conf": "RemoveIPC=no", MAIN: ""}, True, False),
        ({MAIN: "RemoveIPC=yes", f"usr/lib/{DROP_INS}/a.conf": "RemoveIPC=no"}, False, False),
        ({f"etc/{DROP_INS}/a.conf": "RemoveIPC=yes", f"run/{DROP_INS}/b.conf": "RemoveIPC=no"}, False, False),
        ({f"etc/{DROP_INS}/a.conf": "", f"usr/lib/{DROP_INS}/a.conf": "RemoveIPC=no"}, True, False),
        ({f"etc/{DROP_INS}/a.conf.old": "RemoveIPC=no"}, True, False),
        ({MAIN: "KillUserProcesses=yes\nKillExcludeUsers=alice\nKillExcludeUsers=bob"}, True, False),
        ({MAIN: "KillUserProcesses=yes\nKillExcludeUsers=alice\nKillExcludeUsers="}, True, True),
        ({MAIN: "KillUserProcesses=yes\nKillOnlyUsers=bob"}, True, False),
        ({MAIN: "KillOnlyUsers=bob alice"}, True, True),
        ({"var/lib/systemd/linger/alice": "", MAIN: "KillUserProcesses=yes"}, False, True),
        ({MAIN: "RemoveIPC=yes", "running": "KillUserProcesses=yes\nRemoveIPC=no\n"}, False, True),
    ],
)
def test_the_settings_are_read_as_logind_reads_them(machine, files, removes, kills):
    seen = read_logind("alice", machine(files))
    assert (seen.removes_ipc, seen.kills_processes) == (removes, kills)
    assert seen.lingers == ("var/lib/systemd/linger/alice" in files)


def test_system_users_and_machines_without_logind_are_not_affected(machine):
    root = machine({MAIN: ""})
    assert not read_logind("d", root).removes_ipc
    assert read_logind("unknown", root) is None
    assert read_logind("alice", root / "elsewhere") is None
    (root / "etc/systemd/system").mkdir()
    (root / "etc/systemd/system/systemd-logind.service").symlink_to(os.devnull)
    assert read_logind("alice", root) is None
    assert [item.state for item in judge_logout(None, user_service=True)] == [State.SKIPPED]


@pytest.mark.parametrize("installed", [True, False])
def test_doctor_warns_of_lingering_only_for_a_user_service(installed, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(probes, "read_logind", lambda: STRICT)
    for other in ("measure_machine", "judge_machine", "probe_cuda", "probe_gpus"):
        monkeypatch.setattr(probes, other, lambda *_: [])
    if installed:
        (tmp_path / "systemd/user").mkdir(parents=True)
        (tmp_path / "systemd/user/ciuic-supervisor.service").touch()
    fixes = {item.id: item.fix for item in probes.PROBES["machine"](tmp_path, None) if item}
    assert ("loginctl enable-linger alice" in fixes["machine.linger"]) == installed
    assert "RemoveIPC=no" in fixes["machine.remove-ipc"]
    assert "KillExcludeUsers=root alice" in fixes["machine.kill-user-processes"]


@pytest.mark.parametrize(
    ("seen", "warnings", "advice"),
    [
        (STRICT, 3, "ask the administrator to run `loginctl enable-linger alice`"),
        (Logind(user="alice", lingers=True, removes_ipc=False, kills_processes=False), 0, ""),
        (None, 0, "loginctl enable-linger"),
    ],
)
def test_the_installation_says_what_to_ask_the_administrator(seen, warnings, advice, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(logind, "read_logind", lambda _: seen)
    monkeypatch.setattr(Unit, "_call", lambda *_: None)
    done = CliRunner().invoke(app, ["install", "--root", str(tmp_path), "--lang", "en"])
    assert (done.exit_code, done.output.count("Warning: ")) == (0, warnings)
    assert advice in done.output if advice else "enable-linger" not in done.output


def test_preflight_reports_remove_ipc_and_keeps_the_node(tmp_path, monkeypatch):
    monkeypatch.setattr(preflight_child, "read_logind", lambda: STRICT)
    found = judge(preflight_child.read_figures(tmp_path, "n1", 0, "-"))
    assert Message("preflight.remove_ipc") in found.notes
    assert Message("preflight.remove_ipc") not in found.problems


@pytest.mark.parametrize(("device", "private"), [("0:24", False), ("0:61", True)])
def test_a_jobs_own_shared_memory_is_out_of_loginds_reach(tmp_path, device, private):
    for pid, mounted in (("1", "0:24"), ("self", device)):
        (tmp_path / pid).mkdir()
        lines = ["22 1 8:1 / / rw - ext4 /dev/sda1 rw", f"25 22 {mounted} / /dev/shm rw - tmpfs tmpfs rw"]
        (tmp_path / pid / "mountinfo").write_text("\n".join(lines))
    assert logind.shm_is_private(tmp_path) is private
    assert not logind.shm_is_private(tmp_path / "hidden")
