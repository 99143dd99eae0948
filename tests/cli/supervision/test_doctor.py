"""`ciuic doctor` as a person calls it, on this machine."""

import json
import os
import subprocess
from dataclasses import asdict
from pathlib import Path

import pytest

from ciuic.messages import Message, with_codes
from ciuic.supervisor.doctor.examine import examine
from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.slurm import SlurmSeen, judge_slurm
from tests.commands import run_ciuic
from tests.supervisor.robots import JsonServer
from tests.supervisor.schemas import check


def doctor(*options: str, **environment: str) -> subprocess.CompletedProcess:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("CIUIC_")}
    return run_ciuic("doctor", *options, env=kept | environment)


def test_it_examines_this_machine_and_leaves_nothing_behind(tmp_path: Path) -> None:
    # An empty configuration: Slurm's clients would wait a minute for a missing one.
    done = doctor("--root", str(tmp_path), "--json", SLURM_CONF=os.devnull)
    found = {item["id"]: item for item in check("doctor", done.stdout)["findings"]}
    assert found["storage.lock"]["state"] == found["storage.create"]["state"] == "ok"
    assert "ms (median" in found["storage.fsync"]["what"]
    assert {"machine.memlock-limit", "machine.clock", "packages.torch", "machine.py-spy"} <= set(found)
    assert done.returncode == any(item["state"] == "fail" for item in found.values())
    assert all(item["why"] and item["fix"] for item in found.values() if item["state"] in {"fail", "warn"})
    assert list(tmp_path.iterdir()) == []


def test_a_test_message_is_sent_only_when_asked_for(tmp_path: Path, robot) -> None:
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(
        f'[run]\nsteps = 1\n[job]\ncommand = ["true"]\n[alerts.wecom]\nbase_url = "{robot.url}"\n'
    )
    asked = doctor(
        "--config",
        str(recipe),
        "--root",
        str(tmp_path),
        "--alert",
        "--copies",
        "--lang",
        "zh",
        CIUIC_WECOM_KEY=robot.key,
    )
    assert "已送达" in asked.stdout
    assert "未配置检查点副本" in asked.stdout
    assert len(robot.messages) == 1
    assert robot.key not in asked.stdout
    assert doctor("--copies").returncode == 2


def test_one_variable_is_enough_for_the_test_alert(tmp_path: Path) -> None:
    with JsonServer() as hook:
        asked = doctor("--root", str(tmp_path), "--alert", "--lang", "zh", CIUIC_WEBHOOK_URL=hook.address)
    assert ["测试消息" in text for text in hook.texts()] == [True]
    assert ("已送达" in asked.stdout, "WECOM" in asked.stdout) == (True, False)


def test_a_recipe_with_problems_is_refused(tmp_path: Path) -> None:
    recipe = tmp_path / "recipe.toml"
    recipe.write_text("[job]\nnodes = 0\n")
    refused = doctor("--config", str(recipe), "--lang", "zh", CIUIC_LANG="en")
    assert refused.returncode == 78
    assert "问题" in refused.stderr


def test_a_probe_that_hangs_costs_its_limit_only(tmp_path: Path) -> None:
    hanging = tmp_path / "recipe.toml"
    os.mkfifo(hanging)  # reading it waits for ever
    for limit_s in (3.0, 12.0, 48.0):  # on a busy machine the probe needs longer to get that far
        (finding,) = examine(["packages"], tmp_path, hanging, limit_s=limit_s)
        if finding.state is State.FAIL:
            break
    assert Message("doctor.probe_timeout", seconds=limit_s) in finding.what
    assert "not responding" in finding.why


@pytest.mark.parametrize("script", ["{spin}", "({spin}) & wait"])
def test_a_probe_that_lacks_cpu_time_blames_no_file_system(script, tmp_path: Path, monkeypatch) -> None:
    command = ["sh", "-c", script.format(spin="while :; do :; done")]
    monkeypatch.setattr("ciuic.supervisor.doctor.examine.module_command", lambda *_: command)
    (finding,) = examine(["storage"], tmp_path, None, limit_s=0.5)
    assert (finding.id, finding.state) == ("storage", State.WARN)
    assert finding.why == Message("doctor.probe_starved_why")


@pytest.mark.parametrize("starved", [True, False])
def test_a_client_that_lacks_cpu_time_is_no_silent_controller(starved, tmp_path: Path, monkeypatch) -> None:
    problem = Message("doctor.client_timeout", command="scontrol", seconds=12)
    found = [with_codes(asdict(item)) for item in judge_slurm(SlurmSeen(problem=problem), None)]
    sampled = tmp_path / "sampled"
    command = [
        "sh",
        "-c",
        'until [ -e "$1" ]; do sleep 0.01; done; printf %s "$0"',
        json.dumps(found),
        sampled,
    ]
    monkeypatch.setattr("ciuic.supervisor.doctor.examine.module_command", lambda *_: command)
    monkeypatch.setattr("ciuic.supervisor.doctor.examine._is_runnable", lambda _: sampled.touch() or starved)
    clients, controller = examine(["slurm"], tmp_path, None)
    assert (clients.state, controller.id) == (State.OK, "slurm.controller")
    assert ("not responding" in controller.what) != starved
