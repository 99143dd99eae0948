"""What was measured, judged: tables of what an administrator would be told."""

from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.slurm.limits.site import Site, parse_config
from ciuic.supervisor.doctor.finding import Finding, State, exit_code, report
from ciuic.supervisor.doctor.machine import MachineSeen, drivers, judge_machine
from ciuic.supervisor.doctor.packages import PackagesSeen, judge_packages
from ciuic.supervisor.doctor.slurm import SlurmSeen, judge_slurm, probe_slurm
from ciuic.supervisor.doctor.storage import StorageSeen, judge_storage
from ciuic.system.mounts import MountEntry

SLURM = {
    "ClusterName": "c",
    "JobRequeue": "1",
    "KillWait": "30 sec",
    "MinJobAge": "300 sec",
    "SlurmdTimeout": "300 sec",
    "MessageTimeout": "10 sec",
    "UnkillableStepTimeout": "60 sec",
    "ProctrackType": "proctrack/cgroup",
    "AccountingStorageType": "accounting_storage/slurmdbd",
    "PrologFlags": "Alloc,Contain",
}


def on_slurm(**job) -> RunConfig:
    base = RunConfig()
    return base.model_copy(update={"job": base.job.model_copy(update={"executor": "slurm", **job})})


def judged(values: dict[str, str], config: RunConfig | None = None) -> dict[str, Finding]:
    seen = SlurmSeen(version="slurm 22.05.8", site=Site(config={**SLURM, **values}))
    return {finding.id: finding for finding in judge_slurm(seen, config)}


def test_slurm_s_defaults_are_in_order() -> None:
    assert {finding.state for finding in judged({}).values()} == {State.OK}


@pytest.mark.parametrize(
    ("values", "id_", "code"),
    [
        ({"PrologFlags": "Contain,ForceRequeueOnFail"}, "slurm.requeue", "requeue"),
        ({"KillWait": "5 sec"}, "slurm.kill-wait", "kill_wait"),
        ({"MinJobAge": "10 sec"}, "slurm.min-job-age", "job_age"),
        (
            {"MinJobAge": "10 sec", "AccountingStorageType": "(null)"},
            "slurm.min-job-age",
            "job_age_no_accounting",
        ),
        ({"SlurmdTimeout": "0 sec"}, "slurm.slurmd-timeout", "slurmd_timeout_off"),
        ({"SlurmdTimeout": "10 sec"}, "slurm.slurmd-timeout", "slurmd_timeout_short"),
        ({"SlurmdTimeout": "3600 sec"}, "slurm.slurmd-timeout", "slurmd_timeout_long"),
        ({"MessageTimeout": "100 sec"}, "slurm.message-timeout", "message_timeout"),
        ({"ProctrackType": "proctrack/linuxproc"}, "slurm.proctrack", "proctrack"),
        ({"UnkillableStepTimeout": "10 sec"}, "slurm.unkillable", "unkillable"),
        ({"AccountingStorageType": "accounting_storage/none"}, "slurm.accounting", "accounting"),
    ],
)
def test_a_setting_that_hurts_is_named_with_its_reason_and_fix(values, id_, code) -> None:
    finding = judged(values)[id_]
    assert finding.state is State.WARN
    assert finding.fix
    assert finding.why.code == f"doctor.{code}_why"


def test_a_recipe_decides_what_is_late() -> None:
    assert judged({"MinJobAge": "0 sec"})["slurm.min-job-age"].state is State.OK, "0 means: never forgotten"
    late = judged({}, on_slurm(signal_before_limit_s=60))["slurm.time-limit-signal"]
    assert late.state is State.WARN


@pytest.mark.parametrize(
    ("seen", "config", "expected"),
    [
        (SlurmSeen(missing=("sbatch", "squeue", "scontrol", "scancel", "sinfo")), None, State.SKIPPED),
        (SlurmSeen(missing=("sbatch", "squeue", "scontrol", "scancel", "sinfo")), on_slurm(), State.FAIL),
        (SlurmSeen(missing=("sinfo",)), None, State.FAIL),
        (SlurmSeen(problem="Unable to contact slurm controller"), None, State.WARN),
        (SlurmSeen(problem="Unable to contact slurm controller"), on_slurm(), State.FAIL),
    ],
)
def test_no_slurm_matters_only_to_who_needs_it(seen, config, expected) -> None:
    assert judge_slurm(seen, config)[-1].state is expected


def test_a_recipe_that_needs_no_slurm_hears_nothing_of_it(tmp_path, monkeypatch) -> None:
    for name in ("sbatch", "squeue", "scontrol", "scancel", "sinfo"):
        (tmp_path / name).write_text("#!/bin/sh\necho 'Unable to contact slurm controller' >&2; exit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    (only,) = probe_slurm(RunConfig())
    assert (only.state, only.what.code) == (State.SKIPPED, "doctor.slurm_not_needed")
    assert probe_slurm(on_slurm())[-1].state is State.FAIL
    assert probe_slurm(None)[-1].state is State.WARN


def test_every_question_goes_to_the_local_cluster(tmp_path, monkeypatch) -> None:
    for name in ("sbatch", "squeue", "scontrol", "scancel", "sinfo"):
        (tmp_path / name).write_text('#!/bin/sh\necho "ClusterName = ${SLURM_CLUSTERS-local}"\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_CLUSTERS", "other")
    found = {finding.id: finding for finding in probe_slurm(None)}
    assert found["slurm.controller"].what == Message("doctor.controller_ok", cluster="local")


def test_scontrol_is_read() -> None:
    text = "Configuration data as of 2026-01-01\nKillWait                = 30 sec\nPrologFlags  = (null)\n"
    assert parse_config(text) == {"KillWait": "30 sec", "PrologFlags": "(null)"}


GOOD = StorageSeen(
    root="/shared/runs",
    exists=True,
    mount=MountEntry(kind="nfs4", options=("rw", "relatime")),
    fsync_s=0.004,
    rename_s=0.001,
    free=200 << 30,
    free_inodes=1_000_000,
    inodes=2_000_000,
)


def test_a_good_file_system_is_in_order_and_nfs_s_lag_is_said() -> None:
    findings = judge_storage(GOOD)
    assert {finding.state for finding in findings} == {State.OK}
    assert findings[0].why.code == "doctor.nfs_why"


@pytest.mark.parametrize(
    ("change", "id_", "expected"),
    [
        ({"problem": "[Errno 30] Read-only file system"}, "storage.write", State.FAIL),
        ({"locks": False}, "storage.lock", State.FAIL),
        ({"mount": MountEntry(kind="lustre", options=("rw", "localflock"))}, "storage.lock", State.WARN),
        ({"links": False}, "storage.create", State.FAIL),
        ({"fsync_s": 0.6}, "storage.fsync", State.WARN),
        ({"rename_s": 0.6}, "storage.rename", State.WARN),
        ({"clock_s": -40.0}, "storage.clock", State.WARN),
        ({"free": 20 << 30}, "storage.space", State.WARN),
        ({"free": 1 << 20}, "storage.space", State.FAIL),
        ({"free_inodes": 12}, "storage.space", State.WARN),
    ],
)
def test_what_a_file_system_lacks(change, id_, expected) -> None:
    found = {finding.id: finding for finding in judge_storage(replace(GOOD, **change))}
    assert (found[id_].state, bool(found[id_].fix)) == (expected, True)


def test_stacks_and_clock() -> None:
    fine = judge_machine(MachineSeen(clock=0, yama="1", stacks=""))
    assert [finding.state for finding in fine] == [State.OK, State.OK, State.SKIPPED]
    clock, stacks, _ = judge_machine(MachineSeen(clock=5, yama="2", stacks="py-spy: Permission denied"))
    assert clock.state is stacks.state is State.WARN
    assert "ptrace_scope=1" in stacks.fix
    contained = judge_machine(MachineSeen(clock=-1, yama="", stacks="py-spy: Permission denied"))
    assert contained[0].state is State.SKIPPED
    assert contained[1].fix.code == "doctor.ptrace_fix"
    missing = judge_machine(MachineSeen(clock=0, yama="2", stacks=Message("agent.no_pyspy")))
    assert missing[1].fix == "pip install py-spy"


def test_the_drivers_that_an_image_must_fit(tmp_path: Path) -> None:
    (tmp_path / "nvidia").write_text(
        "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  570.86.15  Release Build  (dvs-builder@U16)\n"
        "GCC version:  gcc version 11.4.0 (Ubuntu 11.4.0-1ubuntu1~22.04)\n"
    )
    (tmp_path / "mlx5").write_text("24.10-0.7.0\n")
    there = {"nvidia": tmp_path / "nvidia", "mlx5_core": tmp_path / "mlx5", "other": tmp_path / "none"}
    assert drivers(there) == "nvidia 570.86.15, mlx5_core 24.10-0.7.0"
    assert (
        judge_machine(MachineSeen(clock=0, yama="", stacks="", drivers=drivers(there)))[-1].state is State.OK
    )


def test_versions_against_what_ciuic_asks_for() -> None:
    seen = PackagesSeen(
        versions={"torch": "2.9.1+cu128", "deepspeed": "0.20.4", "nvidia-nccl-cu12": "2.27.5"},
        wanted={"torch": "2.11", "deepspeed": "0.19.3"},
        python="/opt/ciuic/.venv",
        operators="/opt/ciuic/.venv/share/ciuic/torch_extensions",
        built=False,
    )
    found = {finding.id: finding for finding in judge_packages(seen, None)}
    assert {id_: finding.state for id_, finding in found.items()} == {
        "packages.ciuic": State.OK,
        "packages.python": State.OK,
        "packages.torch": State.WARN,
        "packages.deepspeed": State.OK,
        "packages.transformers": State.WARN,
        "packages.nccl": State.OK,
        "packages.rdma": State.SKIPPED,
        "packages.operators": State.SKIPPED,
    }
    assert "2.27.5" in found["packages.nccl"].what
    offloading = RunConfig.model_validate({"deepspeed": {"offload_optimizer": True}})
    operators = judge_packages(seen, offloading)[-1]
    assert (operators.state, operators.fix) == (State.WARN, "ciuic trainer build-ops")


def test_the_exit_code_and_the_order_of_the_report() -> None:
    warn = Finding(id="b", state=State.WARN, what="so", why="because", fix="this")
    good = Finding(id="a", state=State.OK, what="fine")
    assert (exit_code([good, warn], strict=False), exit_code([good, warn], strict=True)) == (0, 1)
    lines = report([warn, good])
    assert lines[0].startswith("OK")
    assert lines[-1] == "0 fail, 1 warn, 1 ok, 0 skipped"
    assert "because" in lines[2]
    assert "this" in lines[3]
