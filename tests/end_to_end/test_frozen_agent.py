"""A frozen agent cannot report that its rank has died, and the other ranks only see a lost peer."""

import os
import signal
import sys
import time

import pytest

from ciuic.formats.journal import events as ev
from tests.cluster.test_dead_launcher import LOOP
from tests.waiting import freeze, wait_for


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_crash_below_a_frozen_agent_is_recovered(harness):
    (harness.project / "train.py").write_text(LOOP)
    gate = harness.gate(3)
    settings = ["job.nodes=2", "job.ranks_per_node=1", "monitor.hang_floor_s=300", "monitor.hang_grace_s=15"]
    run = harness.run(sys.executable, "train.py", settings=settings)
    harness.supervise()
    run.wait_at(gate, ranks=2)
    (beat,) = [beat for beat in run.heartbeats() if beat.workers[0].rank == 1]
    freeze(beat.pid)
    gate.kill(rank=1)
    run.wait_for_end(seconds=400)
    failure = run.events(ev.Judged)[0]
    assert (failure.verdict, failure.nodes) == ("node-lost", (beat.node,))
    assert run.events(ev.GenerationResumed)[-1].step >= 2


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "launcher", [(), ("-m", "torch.distributed.run", "--standalone")], ids=["python", "torchrun"]
)
def test_a_crash_below_the_only_agent_is_unknown_until_it_runs_again(harness, launcher):
    (harness.project / "train.py").write_text(LOOP)
    gate = harness.gate(3)
    settings = ["job.nodes=1", "job.ranks_per_node=1", "monitor.hang_floor_s=300"]
    run = harness.run(sys.executable, *launcher, "train.py", settings=settings)
    harness.supervise()
    run.wait_at(gate)
    (beat,) = run.heartbeats()
    freeze(beat.pid)
    gate.kill()
    killed_at = time.monotonic()
    run.wait_for_state("unknown")
    assert "no heartbeat" in run.status()["reason"]
    dead_s = time.monotonic() - killed_at
    os.kill(beat.pid, signal.SIGCONT)
    run.wait_for_end()
    (recovery,) = run.events(ev.Recovered)
    assert (recovery.attempt, recovery.generation) == (1, 2)
    assert recovery.detect_s >= dead_s


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_rank_that_was_killed_below_a_frozen_agent_is_blamed_and_not_its_peer(harness):
    # Rank 0 must fail on the lost connection, and not of a SIGTERM.
    ignore = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)"
    (harness.project / "train.py").write_text(ignore + LOOP)
    gate = harness.gate(3)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2"]
    run = harness.run(sys.executable, *launcher, "train.py", settings=["monitor.hang_floor_s=300"])
    harness.supervise()
    run.wait_at(gate, ranks=2)
    (beat,) = run.heartbeats()
    peer = gate.held()[0]
    freeze(beat.pid)
    gate.kill(rank=1)
    wait_for(lambda: not peer.process, what="the failure of rank 0")
    os.kill(beat.pid, signal.SIGCONT)
    run.wait_for_end()
    failure = run.events(ev.Judged)[0]
    assert failure.suspects == (1,)
    assert "SIGKILL" in failure.reason
