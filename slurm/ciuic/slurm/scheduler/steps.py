"""Attempts that run as steps of the user's own allocation. They are known by their name; the allocation is never ended."""

import os
import zlib
from dataclasses import dataclass

from ciuic.formats.layout import RunDir
from ciuic.slurm.location import submitted_as
from ciuic.slurm.scheduler.squeue import Ask
from ciuic.slurm.scheduler.timeouts import unheard
from ciuic.system import hostlist

STEP_NAME = "CIUIC_STEP_NAME"
"""In the agents of such an attempt: the name of their steps. The command's own steps have OF_COMMAND after it."""
OF_COMMAND = "+"


@dataclass(frozen=True, kw_only=True)
class Step:
    step_id: str
    name: str
    nodes: tuple[str, ...]


def step_name(run: RunDir, attempt: int) -> str:
    """With a digest of the path: a run of the same id may exist under another root."""
    known = submitted_as(run)
    return f"ciuic:{known.run_id}:a{attempt:04d}:{zlib.crc32(os.fsencode(known.path)):08x}"


def list_steps(ask: Ask) -> list[Step] | None:
    """This user's steps; None without a reliable answer."""
    answer = ask(["squeue", "--me", "--all", "--steps", "--noheader", "--format=%i|%N|%j"])
    if answer is None or answer.code or "error" in answer.err:
        return None
    rows = (line.strip().split("|", 2) for line in answer.out.splitlines())
    return [Step(step_id=row[0], nodes=hostlist.expand(row[1]), name=row[2]) for row in rows if len(row) == 3]


def steps_of(run: RunDir, attempt: int, ask: Ask) -> list[Step] | None:
    """The attempt's steps, the first agents' first."""
    steps, name = list_steps(ask), step_name(run, attempt)
    if steps is None:
        return None
    ours = [step for step in steps if step.name.removesuffix(OF_COMMAND) == name]
    return sorted(ours, key=lambda step: (len(step.step_id), step.step_id))


def cancel(run: RunDir, attempt: int, ask: Ask, *, force: bool) -> bool:
    """With SIGINT, because the agents take a step's SIGTERM for the start of a grace time. False if unheard."""
    steps = steps_of(run, attempt, ask)
    if not steps:
        return steps is not None
    how = "--signal=KILL" if force else "--signal=INT"
    return not unheard(ask(["scancel", how, *(step.step_id for step in steps)]))


def unknown_id(allocation: str) -> str:
    """For a step that ended before it was listed. Never the allocation's own id, which scancel would accept."""
    return f"{allocation}.?"
