"""What `doctor` says about the site's preemption settings."""

import pytest

from ciuic.slurm.limits.site import Site, parse_partitions
from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.slurm import SlurmSeen, judge_slurm
from tests.codes import has
from tests.supervisor.doctor.test_findings import SLURM, on_slurm

PARTITIONS = """\
PartitionName=main Default=YES GraceTime=0 PreemptMode=OFF
PartitionName=spot Default=NO GraceTime=0 PreemptMode=REQUEUE
PartitionName=kind Default=NO GraceTime=60 PreemptMode=CANCEL
"""


def row(parameters: str = "(null)", **job):
    values = SLURM | {"PreemptType": "preempt/partition_prio", "PreemptParameters": parameters}
    site = Site(config=values, partitions=parse_partitions(PARTITIONS))
    found = judge_slurm(SlurmSeen(site=site), on_slurm(**job))
    return next((item for item in found if item.id == "slurm.preemption"), None)


def test_a_partition_without_preemption_has_no_row() -> None:
    assert row() is None


def test_a_missing_grace_time_is_a_warning() -> None:
    assert has(row(partition="kind,spot").why, "interruptions.doctor_no_grace_why", partitions="spot")
    assert row(partition="kind").state is State.OK


@pytest.mark.parametrize(("parameters", "state"), [("(null)", State.WARN), ("send_user_signal", State.OK)])
def test_a_custom_script_is_told_of_the_users_signal(parameters, state) -> None:
    assert row(parameters, partition="kind", command=["bash", "job.sh"]).state is state
