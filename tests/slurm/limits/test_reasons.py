"""What Slurm's reason codes and sbatch's errors mean for a job."""

import pytest

from ciuic.formats.slurm_reasons import subject_of
from ciuic.slurm.scheduler.job_states import state_of
from ciuic.slurm.scheduler.nodes import parse_sinfo
from ciuic.slurm.scheduler.squeue import ask
from ciuic.slurm.submission.submit import classify
from ciuic.states import JobState

POLICY = (
    "sbatch: error: Batch job submission failed: Job violates accounting/QOS policy "
    "(job submit limit, user's size and/or time limits)"
)
NEVER = {
    "time": "PartitionTimeLimit QOSMaxWallDurationPerJobLimit AssocMaxCpuMinutesPerJobLimit",
    "nodes": "PartitionNodeLimit QOSMaxNodePerJobLimit",
    "cpus": "QOSMaxCpuPerNode AssocMaxCpuPerJobLimit",
    "memory": "AssocMaxMemPerNode MaxMemPerLimit QOSMaxMemoryPerJob",
    "gpus": "QOSMaxGRESPerNode AssocMaxGRESPerJob",
    "more": "QOSMinGRES QOSMinCpuNotSatisfied",
    "reservation": "ReservationInvalid ReservationDeleted",
    "account": "InvalidAccount Job's_account_not_permitted_to_use_this_partition_(cpu_allows_mem_not_lab)",
    "qos": "QOSNotAllowed",
    "size": "PartitionConfig",
}
SHARED = ["QOSMaxGRESPerUser", "QOSMaxNodePerUserLimit", "QOSGrpGRES", "AssocGrpCpuLimit", "MaxCpuPerAccount"]
PASSING = ["QOSMaxSubmitJobPerUserLimit", "AssocMaxJobsLimit", "AssocGrpCPUMinutesLimit", "QOSGrpJobsLimit"]


@pytest.mark.parametrize("subject", NEVER)
def test_a_limit_on_one_job_never_passes(subject):
    for reason in NEVER[subject].split():
        assert (state_of("PENDING", reason), subject_of(f"PENDING: {reason}")) == (JobState.HELD, subject)


def test_other_reasons_pass():
    reasons = [*SHARED, *PASSING, "Resources", "Reservation", "ReqNodeNotAvail, UnavailableNodes:n[3-4]"]
    assert {state_of("PENDING", reason) for reason in reasons} == {JobState.PENDING}


def test_sbatch_is_not_asked_again_for_what_exceeds_a_limit():
    refused = classify(f"sbatch: error: QOSMaxWallDurationPerJobLimit\n{POLICY}")
    assert refused.permanent
    assert refused.reason.endswith("(job.time_limit_min)")
    assert [code for code in SHARED + PASSING if classify(f"{code}\n{POLICY}").permanent] == SHARED
    assert not classify(POLICY).permanent


def test_a_failed_setup_of_the_environment_is_a_fault_of_the_node():
    assert parse_sinfo("n1|drained|main*|Job env setup error")["n1"].failed_prolog


def test_queries_go_to_the_cluster_that_got_the_job(monkeypatch):
    monkeypatch.setenv("SLURM_CLUSTERS", "other")
    assert ask(["sh", "-c", 'echo "${SLURM_CLUSTERS-unset}"']).out == "unset\n"
