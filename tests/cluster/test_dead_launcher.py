"""srun goes on after a torchrun was killed, and does not report it while its ranks keep the task's output open."""

import os
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.system.process_tree import read_process
from ciuic_hook.shared.process_role import is_launcher
from tests.commands import Command
from tests.matrix import cases
from tests.ports import free_ports, is_listening
from tests.waiting import wait_for

LOOP = """
import ciuic_progress, gate, torch

torch.distributed.init_process_group("gloo")
state = ciuic_progress.keep(model=torch.nn.Linear(2, 1), folder="out", save_steps=2)
for step in state.steps(5):
    gate.reach(step)
    gate.reach(step, "end")
    torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""
SCRIPT = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1
srun bash -c 'exec {python} -m torch.distributed.run --nnodes 2 --node_rank $SLURM_NODEID \
  --master_addr 127.0.0.1 --master_port {port} train.py'
"""
# At the start after `armed` was created, one launcher opens a rendezvous of its own, so that no rank starts.
LAUNCH = """rank=$SLURM_NODEID port={port}
if [ $rank = {node} ] && rm armed 2>/dev/null; then
  rank=0 port={unused}
  echo $$ > victim
fi
exec {python} -m torch.distributed.run --nnodes 2 --node_rank $rank \
  --master_addr 127.0.0.1 --master_port $port train.py
"""


def launcher_of(pid):
    launcher = read_process(read_process(pid).parent).parent
    assert is_launcher(launcher)
    return launcher


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("rank", "with_rank"), cases([(0, False), (1, False), (0, True)], default=[(0, False)])
)
def test_a_dead_launcher_is_the_cause_and_the_restart_is_cold(cluster, harness, rank, with_rank):
    (harness.project / "train.py").write_text(LOOP)
    (script := harness.project / "job.sbatch").write_text(
        SCRIPT.format(python=sys.executable, port=free_ports(1)[0])
    )
    gate = harness.gate(3, generation=1)
    run = harness.submit(script, "job.executor=slurm", "monitor.hang_floor_s=300")
    harness.supervise()
    run.wait_at(gate, ranks=2)
    launcher = launcher_of(gate.pid(rank))
    os.kill(launcher, signal.SIGKILL)
    if with_rank:
        gate.kill(rank=1)
    run.wait_for_end()
    (failure,) = [item for item in run.events(ev.Judged) if item.verdict != "completed"]
    first, second = run.events(ev.GenerationWent)
    assert (second.attempt, second.warm) == (1, False)
    if not with_rank:
        assert f"lost its launcher, torch.distributed.run (pid {launcher})" in failure.reason
        assert failure.nodes == (first.members[rank],)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("node", [0, 1])
def test_a_launcher_that_dies_before_the_rendezvous_restarts_the_script(cluster, harness, node):
    (harness.project / "train.py").write_text(LOOP)
    port, unused = free_ports(2)
    (harness.project / "launch.sh").write_text(
        LAUNCH.format(python=sys.executable, node=node, port=port, unused=unused)
    )
    (script := harness.project / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1\nsrun bash launch.sh\n"
    )
    gate = harness.gate(3, generation=1)
    run = harness.submit(script, "job.executor=slurm", "monitor.hang_floor_s=300")
    harness.supervise()
    run.wait_at(gate, ranks=2)
    (harness.project / "armed").touch()
    os.kill(launcher_of(gate.pid(0)), signal.SIGKILL)
    wait_for(lambda: is_listening(unused), 120)
    os.kill(int((harness.project / "victim").read_text()), signal.SIGKILL)
    run.wait_for_end()
    _, failure = [item for item in run.events(ev.Judged) if item.verdict != "completed"]
    _, second, third = run.events(ev.GenerationWent)
    assert (failure.verdict, failure.nodes) == ("crashed", (second.members[node],))
    assert "SIGKILL" in failure.reason
    assert (third.attempt, third.warm) == (1, False)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_pause_ends_without_a_save_if_the_launcher_with_the_store_dies(cluster, harness):
    (harness.project / "train.py").write_text(LOOP)
    (script := harness.project / "job.sbatch").write_text(
        SCRIPT.format(python=sys.executable, port=free_ports(1)[0])
    )
    before, signalled, after = harness.gate(2), harness.gate(2, "end"), harness.gate(3)
    run = harness.submit(
        script, "job.executor=slurm", "monitor.hang_floor_s=300", "checkpoint.memory_interval_steps=1"
    )
    harness.supervise()
    run.wait_at(before, ranks=2)
    run.wait(lambda: run.history().saved_step == 2, "the checkpoint")
    output = harness.folder / "pause.out"
    with before.opened_after_signal():
        pause = Command("pause", run.id, env=harness.environment(), stdout=output, stderr=output)
    signalled.wait(ranks=2)
    os.kill(launcher_of(signalled.pid(0)), signal.SIGKILL)
    signalled.open()
    after.wait(ranks=2)  # without the store, the ranks could not agree to stop
    run.wait_for_state("paused", 300)
    assert pause.wait(60) == 0, output.read_text()
    assert "did not save for the pause" in run.events(ev.StateChanged)[-1].reason
    after.open()
    harness.ciuic("resume", run.id)
    run.wait_for_end()
    assert run.events(ev.GenerationResumed)[-1].step == 3  # from its snapshot
