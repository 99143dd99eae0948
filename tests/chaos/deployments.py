"""Where an episode runs. Each deployment starts the run, restarts what its platform would, and has faults of its own.

A fault's method returns the function that ends it, True if there is nothing to end, or None if it found no target.
"""

import os
import shlex
import signal
import sys
import time
from functools import partial

from ciuic.system.process_tree import (
    arguments_of,
    descendants,
    environment_of,
    read_process,
    read_table,
    send,
)
from tests.cleanup import processes_with
from tests.harness.run import Run
from tests.ports import free_port
from tests.terminal import CIUIC

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
NAMES = {"ciuic-keeper": "keeper", "ciuic-template": "template", "ciuic-signals": "other", "srun": "srun"}
ARGUMENTS = {
    "--follow": "other",
    "supervise": "supervisor",
    "ciuic.supervisor.service.foreground": "supervisor",
    "ciuic.agent": "agent",
    "ciuic.agent.snapshots.server": "snapshot-server",
    "ciuic.agent.workers.fork_server": "template",
    "torch.distributed.run": "launcher",
    "train.py": "rank",
    "trainer": "rank",
}


def role(process) -> str:
    words = arguments_of(process.pid)
    if "ciuic.agent.workers.fork_server" in words and words == arguments_of(process.parent):
        return "rank"
    return NAMES.get(process.name) or next((ARGUMENTS[word] for word in ARGUMENTS if word in words), "other")


class Local:
    """The local executor under `ciuic supervise`, which is restarted as by systemd."""

    faults = ("lose_node", "time_limit", "second_supervisor")

    def __init__(self, harness, nodes):
        self.harness, self.nodes, self._supervisors = harness, nodes, []
        harness.variables["CHAOS_EPISODE"] = str(harness.folder)

    def processes(self, wanted=None):
        """Only those that this episode has started."""
        found = map(read_process, sorted(processes_with(f"CHAOS_EPISODE={self.harness.folder}")))
        return [item for item in found if item and item.alive and wanted in {None, role(item)}]

    def choose(self, wanted, pick):
        found = self.processes(wanted)
        return found[pick % len(found)] if found else None

    def start_script(self, script, settings):
        return self.harness.run(*self._launcher(), *script, settings=[*settings, f"job.nodes={self.nodes}"])

    def start_recipe(self, recipe, settings):
        return self.harness.submit(recipe, *settings, *self._shape())

    def _launcher(self):
        return *TORCHRUN, *(["--standalone", "--nproc_per_node=2"] if self.nodes == 1 else [])

    def _shape(self):
        return f"job.nodes={self.nodes}", f"job.ranks_per_node={2 // self.nodes}"

    def maintain(self):
        codes = {process.poll() for process in self._supervisors}
        assert 1 not in codes or "Traceback" not in self.harness.log.read_text(), "a supervisor has crashed"
        if None not in codes:
            self.second_supervisor(0)

    def reports_success(self):
        return False

    def leftovers(self):
        return [(item, arguments_of(item.pid)) for item in self.processes() if role(item) != "supervisor"]

    def lose_node(self, pick):
        if not (agent := self.choose("agent", pick)):
            return None
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in (agent, *descendants(read_table(), [agent.pid])):
                send(process, number)
        return True

    def time_limit(self, pick):
        return (agent := self.choose("agent", pick)) and send(agent, signal.SIGUSR1)

    def second_supervisor(self, _pick):
        """It exits with 1 if the first one lives."""
        self._supervisors.append(self.harness.supervise(fork=False))
        return True


class Slurm(Local):
    """Two nodes and a spare."""

    faults = (*Local.faults, "controller_outage")
    _SETTINGS = ("job.executor=slurm", "job.spare_nodes=1")

    def __init__(self, harness, cluster):
        super().__init__(harness, 2)
        self.cluster, self._controller_down = cluster, False

    def start_script(self, script, settings):
        options = f"--nnodes 2 --node_rank $SLURM_NODEID --master_addr 127.0.0.1 --master_port {free_port()}"
        task = shlex.quote(f"exec {shlex.join(TORCHRUN)} {options} {shlex.join(script)}")
        path = self.harness.project / "job.sbatch"
        path.write_text(
            f"#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1 --time=120\nsrun bash -c {task}\n"
        )
        return self.harness.submit(path, *settings, *self._SETTINGS)

    def start_recipe(self, recipe, settings):
        return super().start_recipe(recipe, [*settings, *self._SETTINGS])

    def leftovers(self):
        return [*super().leftovers(), *self.cluster.run("squeue", "-h").splitlines()]

    def lose_node(self, pick):
        agent = self.choose("agent", pick)
        if not (node := agent and environment_of(agent.pid).get("SLURMD_NODENAME")):
            return None
        self.cluster.kill_node(node)
        return partial(self.cluster.start_node, node)

    def controller_outage(self, _pick):
        def end():
            self.cluster.start_controller()
            self._controller_down = False

        if self._controller_down:
            return None
        self._controller_down = True
        self.cluster.stop_controller()
        return end


class Containers(Local):
    """One `--id` command per container, restarted after any exit code but 0, as by Docker."""

    faults = ("lose_node", "evict")

    def __init__(self, harness, nodes):
        super().__init__(harness, nodes)
        self._command, self._containers, self._not_before = [], {}, {}

    def start_script(self, script, settings):
        return self._start("run", settings, *self._launcher(), *script)

    def start_recipe(self, recipe, settings):
        return self._start("submit", [*settings, *self._shape()], os.fspath(recipe))

    def _start(self, verb, settings, *words):
        self._command = [CIUIC, verb, "--follow", "--id=job", *self.harness._options(settings), "--", *words]
        return Run(self.harness, self.harness.root.run("job"))

    def maintain(self):
        for index in range(self.nodes):
            if (old := self._containers.get(index)) and not old.poll():
                self._not_before[index] = max(self._not_before.get(index, 0), time.monotonic() + 3)
            elif time.monotonic() >= self._not_before.get(index, 0):
                assert not old or old.poll() not in {2, 78}, (
                    f"the command was refused: {old.output()[-1000:]}"
                )
                place = [f"NODE_RANK={index}", f"NNODES={self.nodes}"] * (self.nodes > 1)
                self._containers[index] = self.harness.container(
                    "env", *place, *self._command, host=f"pod{index}"
                )

    def reports_success(self):
        return any(item.poll() == 0 for item in self._containers.values())

    def leftovers(self):
        return [item.output()[-500:] for item in self._containers.values() if item.poll() != 0]

    def lose_node(self, pick):
        return self._signal(pick % self.nodes, signal.SIGKILL)

    def evict(self, pick):
        return self._signal(pick % self.nodes, signal.SIGTERM)

    def _signal(self, index, number):
        container = self._containers[index]
        if container.poll() is not None or not (inside := container.processes()):
            return None
        self._not_before[index] = float("inf")
        send(inside[0], number)
        return lambda: self._not_before.update({index: 0})
