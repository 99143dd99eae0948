"""`doctor` reads a partition's default memory from a real Slurm."""

import pytest

from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.slurm import probe_slurm
from tests.cluster.conftest import Field

pytestmark = pytest.mark.slow


def test_a_small_default_is_warned_of(field: Field) -> None:
    config = field.config(job={"partition": "spot", "sbatch": {}})

    def state() -> State:
        return {finding.id: finding for finding in probe_slurm(config)}["slurm.memory"].state

    assert state() is State.OK
    field.cluster.run("scontrol", "update", "PartitionName=spot", "DefMemPerCPU=100")
    assert state() is State.WARN
