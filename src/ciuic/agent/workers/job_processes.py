"""Which processes on this node belong to the job, and which the agent runs for itself.

The fork server has a session of its own, and no process can join another session. So the agent's descendants outside
its session are the job's, whatever they do to their environment or parents. Tasks of srun are children of slurmstepd
instead, and are recognized by the variables that they inherit.
"""

import os
import signal
from collections.abc import Iterable, Mapping

from ciuic.agent.identity import Identity
from ciuic.formats.layout import RunDir
from ciuic.slurm.local_jobs import started_for
from ciuic.slurm.sbatch.request import ROLE
from ciuic.slurm.scheduler.steps import STEP_NAME
from ciuic.system.process_tree import (
    Process,
    Table,
    descendants,
    environment_of,
    kill,
    kill_with_groups,
    read_table,
    send,
)
from ciuic_hook.shared.warm_protocol import TEMPLATE

_CLUSTER = ("SLURM_CLUSTER_NAME", "SLURM_CONF")


class JobProcesses:
    """The job's processes on one node."""

    def __init__(self, run: RunDir, attempt: int, me: Identity) -> None:
        self._run, self._attempt, self._me = run, attempt, me

    def table(self, server: int, *, steps: bool) -> dict[int, Process]:
        """Live processes of this attempt. `server`: the fork server's pid. `steps`: also those of srun."""
        table = read_table()
        found = [*_below_agent(table, server), *(self._elsewhere(table, every_step=True) if steps else ())]
        return {process.pid: process for process in found if process.alive}

    def kill_strays(self, server: int, known: Iterable[Process] = ()) -> list[Process]:
        """Kill what the fork server cannot reach, also from earlier attempts. Returns what was still alive.

        `known`: ranks that the job has reported.
        """
        table = read_table()
        served = {process.pid for process in descendants(table, [server])} if server else set()
        adopted = [process for process in _below_agent(table, server) if process.pid not in served]
        ranks = [
            table[rank.pid] for rank in known if rank.pid in table and table[rank.pid].started == rank.started
        ]
        others = [
            *self._elsewhere(table, every_step=False),
            *ranks,
            *descendants(table, [r.pid for r in ranks]),
        ]
        killed = [item for item in others if item.alive and item.pid not in served and kill(item)]
        return kill_with_groups(adopted) + killed

    def kill_templates(self) -> None:
        """A Python process that outlives the run may have parked a copy of itself for a warm restart."""
        for process in _below_agent(read_table(), 0):
            if process.name == TEMPLATE:
                send(process, signal.SIGKILL)

    def _elsewhere(self, table: Table, *, every_step: bool) -> list[Process]:
        ours = {os.getpid(), *(process.pid for process in descendants(table, [os.getpid()]))}
        roots = [
            process
            for process in table.values()
            if process.pid not in ours and self._marked(environment_of(process.pid), every_step=every_step)
        ]
        found = dict.fromkeys([*roots, *descendants(table, [process.pid for process in roots])])
        return [process for process in found if process.pid not in ours]

    def _marked(self, environment: Mapping[str, str], *, every_step: bool) -> bool:
        me = self._me
        node = environment.get("CIUIC_NODE") or environment.get("SLURMD_NODENAME")
        if (attempt := started_for(self._run, environment)) is not None:
            return node == me.node and (
                attempt == self._attempt or (attempt < self._attempt and not every_step)
            )
        if me.local or not every_step or node != me.node or STEP_NAME in os.environ:
            return False
        # Job ids and node names repeat between clusters that share a machine.
        ours = {name: os.environ[name] for name in _CLUSTER if name in os.environ}
        if any(
            environment.get(name, own) != own
            for name, own in (ours | {"CIUIC_RUN_DIR": str(self._run.path)}).items()
        ):
            return False
        same_job = all(
            environment.get(name) == os.environ.get(name) for name in ("SLURM_JOB_ID", "SLURM_JOB_NAME")
        )
        other_step = environment.get("SLURM_STEP_ID") not in {None, os.environ.get("SLURM_STEP_ID")}
        # Neither somebody's shell, nor the step that waits for a preemption.
        return same_job and other_step and environment.keys().isdisjoint({"SLURM_PTY_PORT", ROLE})


def _below_agent(table: Table, server: int) -> list[Process]:
    session = os.getsid(0)
    below = descendants(table, [os.getpid()])
    return [process for process in below if process.session != session and process.pid != server]
