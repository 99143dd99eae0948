"""`ciuic doctor` asks a real controller."""

import json
import sys

import pytest

from ciuic.supervisor.doctor.finding import State
from ciuic.supervisor.doctor.slurm import judge_slurm, measure_slurm
from tests.cluster.site.cluster import INSIDE


@pytest.mark.slow
def test_a_real_controller_s_settings_are_judged(cluster) -> None:
    seen = measure_slurm()
    found = {finding.id: finding for finding in judge_slurm(seen, None)}
    assert found["slurm.controller"].state is State.OK
    assert "slurm" in found["slurm.version"].what
    # What this test cluster is short of, so that its tests take seconds.
    assert found["slurm.slurmd-timeout"].state is State.WARN
    assert found["slurm.accounting"].state is (State.OK if INSIDE else State.WARN)


@pytest.mark.slow
def test_two_nodes_measure_how_late_their_news_are(cluster, tmp_path) -> None:
    probe = [sys.executable, "-P", "-m", "ciuic.cli.supervision.doctor_probe", "news", str(tmp_path), ""]
    cluster.run("srun", "-N2", "-t1", f"--output={tmp_path}/%n.json", *probe)
    for number in range(2):
        [found] = json.loads((tmp_path / f"{number}.json").read_text())
        assert (found["id"], found["state"]) == ("storage.lag", State.OK)
        assert "all 2 nodes" in found["what"]
