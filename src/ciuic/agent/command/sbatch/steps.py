"""Ends the steps that the command has started, on all nodes, without blocking the agent."""

import os
import signal
import threading
import time

from ciuic.slurm.scheduler import squeue
from ciuic.slurm.scheduler.steps import OF_COMMAND, STEP_NAME
from ciuic.system import hostlist

AGENTS_STEP = "ciuic-agents"
_PAUSE_S = (0.2, 5.0)  # between two questions to the controller: at first, and at most


def user_steps(job_id: str, ask: squeue.Ask = squeue.ask) -> list[str] | None:
    """The job's numbered steps other than the agents'; None without a reliable answer."""
    answer = ask(["squeue", "--all", "--steps", "--noheader", f"--jobs={job_id}", "--format=%i|%j"])
    # The exit code is lost if the agent, which reaps all of its children, was faster than we were.
    if answer is None or answer.code or "error" in answer.err:
        return None
    rows = [line.strip().partition("|") for line in answer.out.splitlines()]
    if ours := os.environ.get(STEP_NAME):  # the user's allocation has other steps too
        return [step for step, _, name in rows if name == ours + OF_COMMAND]
    return [
        step
        for step, _, name in rows
        if step.removeprefix(f"{job_id}.").isdecimal() and step != job_id and name != AGENTS_STEP
    ]


class StepKiller:
    """Kills the job's steps until Slurm lists none, or only stranded ones. One thread does so at a time."""

    def __init__(self, job_id: str, ask: squeue.Ask = squeue.ask) -> None:
        self._job_id, self._ask = job_id, ask
        self._thread: threading.Thread | None = None
        self.blocked = False  # whether a dead step holds resources on the job's nodes

    @property
    def over(self) -> bool:
        return self._thread is None or not self._thread.is_alive()

    def start(self) -> None:
        if self.over:
            self._thread = threading.Thread(target=self._until_none, name="end-steps", daemon=True)
            self._thread.start()

    def signal(self, number: int) -> list[str] | None:
        """Send a signal to each step's tasks; the steps."""
        steps = user_steps(self._job_id, self._ask)
        if steps:
            self._ask(["scancel", f"--signal={number}", *steps])
        return steps

    def _until_none(self) -> None:
        pause, longest = _PAUSE_S
        self.blocked = False
        while (steps := self.signal(int(signal.SIGKILL))) != []:
            if steps and pause > _PAUSE_S[0] and self._are_stranded(steps):
                return
            time.sleep(pause)
            pause = min(longest, 1.5 * pause)

    def _are_stranded(self, steps: list[str]) -> bool:
        """Slurm may never finish a step that had a node which has left the job. The agents end its other tasks."""
        job = squeue.show_job(self._job_id, self._ask)
        listed = self._ask(
            ["squeue", "--all", "--steps", "--noheader", f"--jobs={self._job_id}", "--format=%i|%N"]
        )
        if job is None or not job.nodes or listed is None:
            return False
        rows = dict(line.strip().partition("|")[::2] for line in listed.out.splitlines())
        nodes, used = set(job.nodes), [set(hostlist.expand(rows.get(step, ""))) for step in steps]
        stranded = all(each - nodes for each in used)
        self.blocked = stranded and any(each & nodes for each in used)
        return stranded
