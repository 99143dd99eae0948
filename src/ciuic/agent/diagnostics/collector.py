"""Collects the evidence of one node, in a process of its own that the agent gives up on when it takes too long.

python -P -m ciuic.agent.diagnostics.collector < task.json

Workers in parallel: Python stacks, the flight recorder, then native stacks while there is time. What fails is named
in the index; nothing of it is an error of this program.
"""

import json
import os
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ciuic.agent.diagnostics import devices, flight_recorder, stacks
from ciuic.agent.workers.fork_server import die_with_parent
from ciuic.formats.protocol.batch import read_batch
from ciuic.formats.protocol.evidence import (
    STACKS,
    Frame,
    NodeEvidence,
    Thread,
    WorkerEvidence,
    reads_batch,
    write_evidence,
)
from ciuic.messages import Message
from ciuic.system import nfs
from ciuic.system.masking import masker
from ciuic.system.process_tree import descendants, read_table, thread_state

_STACKS_S = 1.0
_NATIVE_S = 3.0  # the worker is paused meanwhile
_SHARE = 0.25  # of the time left that one request may take, where that is more than its own limit
_LEAST_S = 0.1
_LOOKING = 0.75  # share of the time; the rest is for writing on a slow file system
_TEXT = 1024 * 1024  # bytes of the text for people
_INDEX_LINES = 5  # the index is read by a supervisor that has thousands of nodes; the text has all
_INDEX_THREADS = 4
_LOADERS = 16  # processes of one rank


@dataclass(frozen=True, kw_only=True)
class Subject:
    """A worker to examine. `page`: the path of its progress record, beside which it may have written more files."""

    rank: int
    pid: int
    page: str
    phase: str
    step: int
    lines: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Task:
    """`deep`: with native code and flight recorder. `seconds`: in all, the writing included, from `began` on.

    `began`: the agent's monotonic clock, which is this machine's: what our own start took has passed already.
    """

    directory: str
    node: str
    attempt: int
    generation: int
    why: str
    agent: int
    began: float
    seconds: float
    deep: bool
    gpus: bool
    workers: tuple[Subject, ...]


def decoded(data: bytes) -> Task:
    """The task that the agent wrote."""
    value = json.loads(data)
    workers = tuple(Subject(**{**item, "lines": tuple(item["lines"])}) for item in value["workers"])
    return Task(**{**value, "workers": workers})


def collect(task: Task) -> tuple[NodeEvidence, str]:
    """The index, and the text for people."""
    deadline = task.began + _LOOKING * task.seconds
    at = time.time()
    pool = ThreadPoolExecutor(max_workers=len(task.workers) + 1)
    health: Future[Any] | None = None
    if task.gpus:
        health = pool.submit(devices.ask, seconds=_left(deadline))
    loaders: list[WorkerEvidence] = []
    looks = [
        pool.submit(_poll, item, deep=task.deep, deadline=deadline, loaders=loaders) for item in task.workers
    ]
    found = [_result(look, item) for look, item in zip(looks, task.workers, strict=True)]
    pool.shutdown(wait=False)
    problems = [f"rank {item.rank}: {item.problem}" for item, _ in found if item.problem]
    gpus: tuple[dict[str, Any], ...] = ()
    try:
        gpus = health.result() if health else ()
    except Exception as error:  # the stacks are kept whatever the driver does
        problems.append(str(error))
    index = NodeEvidence(
        node=task.node,
        attempt=task.attempt,
        generation=task.generation,
        why=task.why,
        workers=tuple(replace(item, threads=item.threads[:_INDEX_THREADS]) for item, _ in found),
        gpus=gpus,
        problems=tuple(problems),
        at=at,
        loaders=tuple(sorted(loaders, key=lambda item: (item.rank, item.pid))),
        batches={
            str(subject.rank): read_batch(subject.page, subject.rank)
            for subject, (item, _) in zip(task.workers, found, strict=True)
            if reads_batch(item)
        },
    )
    lines = {item.rank: item.lines for item in task.workers}
    parts = [_text(item, more, lines[item.rank]) for item, more in found]
    parts += [
        f"=== loader worker of rank {item.rank}, pid {item.pid}, state {item.os_state}\n{_stack(item.threads[0])}\n"
        for item in index.loaders
    ]
    return index, "\n".join(part[: _TEXT // max(1, len(parts))] for part in parts)


def _result(look: Future[tuple[WorkerEvidence, str]], subject: Subject) -> tuple[WorkerEvidence, str]:
    try:
        return look.result()
    except Exception as error:  # the other workers' evidence is kept
        return replace(_known(subject), problem=f"{type(error).__name__}: {error}"), ""


def _known(subject: Subject) -> WorkerEvidence:
    """What is known of a worker without its stacks."""
    return WorkerEvidence(
        rank=subject.rank,
        pid=subject.pid,
        phase=subject.phase,
        step=subject.step,
        os_state=thread_state(subject.pid),
        lines=tuple(line[:500] for line in subject.lines[-_INDEX_LINES:]),
    )


def _loaders_of(subject: Subject, deadline: float) -> Iterator[WorkerEvidence]:
    """Those of its processes that are reading samples."""
    below = [item.pid for item in descendants(read_table(), [subject.pid]) if item.pid != subject.pid]
    for pid in sorted(below)[:_LOADERS]:
        if time.monotonic() < deadline:
            loader = replace(subject, pid=pid, lines=())
            found = _with_stacks(_known(loader), loader, deadline)
            frames = (frame for thread in found.threads[:1] for frame in thread.frames)
            if any(frame.file.endswith("/data/_utils/fetch.py") for frame in frames):
                yield replace(found, threads=found.threads[:1], problem="")


def _poll(
    subject: Subject, *, deep: bool, deadline: float, loaders: list[WorkerEvidence] | None = None
) -> tuple[WorkerEvidence, str]:
    """One worker: what goes into the index, and its native stacks as text. It adds to `loaders`."""
    found = _known(subject)
    state = found.os_state
    if not state:
        return replace(found, problem=Message("agent.process_exited")), ""
    page = Path(subject.page)
    nccl = deep and flight_recorder.ask_nccl(page, subject.rank)  # first, because its answer takes longest
    found = _with_stacks(found, subject, deadline)
    if loaders is not None and reads_batch(found):
        loaders.extend(_loaders_of(subject, deadline))
    if not deep:
        return found, ""
    if state in {"T", "t"}:
        return replace(found, flight=Message("agent.process_stopped")), ""
    try:
        seconds = _allowed(flight_recorder.NCCL_S if nccl else flight_recorder.PROGRAM_S, deadline)
        dump = flight_recorder.ask(page, subject.rank, seconds=seconds, nccl_asked=nccl)
        entries = flight_recorder.last_collectives(dump)
        found = replace(
            found,
            collectives=entries,
            waits=bool(dump.get("waits")),
            flight="" if entries else Message("agent.recorder_empty"),
        )
    except Exception as error:  # a dump of unknown shape must not cost the stacks
        found = replace(found, flight=str(error))
    if state in stacks.UNPAUSABLE:
        return found, ""
    try:
        return found, stacks.native(subject.pid, seconds=min(_NATIVE_S, _left(deadline)))
    except stacks.StacksError as error:
        return found, f"no native stacks: {error}\n"


def _with_stacks(found: WorkerEvidence, subject: Subject, deadline: float) -> WorkerEvidence:
    try:
        seen = stacks.by_py_spy(subject.pid, found.os_state, seconds=_allowed(_STACKS_S, deadline))
        return replace(found, source="py-spy", threads=seen)
    except stacks.StacksError as error:
        why = str(error)
    try:
        path = Path(subject.page + STACKS)
        seen = stacks.by_faulthandler(subject.pid, path, seconds=_allowed(_STACKS_S, deadline))
        return replace(found, source="faulthandler", threads=seen, problem=why)
    except (stacks.StacksError, OSError) as error:
        return replace(found, problem=f"{why}; faulthandler: {error}")


def _allowed(seconds: float, deadline: float) -> float:
    left = _left(deadline)
    return min(left, max(seconds, _SHARE * left))


def _left(deadline: float) -> float:
    return max(_LEAST_S, deadline - time.monotonic())


def _text(found: WorkerEvidence, more: str, lines: Sequence[str]) -> str:
    head = f"=== rank {found.rank}, pid {found.pid}, {found.phase} after step {found.step}, state {found.os_state}"
    parts = [head, *(_stack(thread) for thread in found.threads)]
    if found.problem:
        parts.append(f"problem: {found.problem}")
    if found.flight:
        parts.append(f"no flight recorder: {found.flight}")
    parts += [
        f"{item.group} #{item.seq} {item.name} {item.sizes}{'' if item.done else '  << not done'}"
        for item in found.collectives
    ]
    if more:
        parts.append(f"--- with native code\n{more}")
    if lines:
        parts.append("--- last output\n" + "\n".join(lines))
    return "\n".join(parts) + "\n"


def _stack(thread: Thread) -> str:
    return "\n".join(
        [f"thread {thread.name}{' (active)' if thread.active else ''}", *map(_frame, thread.frames)]
    )


def _frame(frame: Frame) -> str:
    return f"    {frame.name}" + (f" ({frame.file}:{frame.line})" if frame.file else "")


def main() -> int:
    """Do the task on stdin."""
    task = decoded(sys.stdin.buffer.readline())
    die_with_parent(task.agent)
    directory = Path(task.directory)
    nfs.make_directory(directory, parents=True)
    mask = masker(os.environ)
    index, text = collect(task)
    name = f"{task.node}.txt"
    (directory / name).write_text(mask(text), encoding="utf-8", errors="replace")
    took = round(time.monotonic() - task.began, 3)
    write_evidence(directory, replace(index, took_s=took, files=(name,)))
    return 0


if __name__ == "__main__":
    code = 1
    try:
        code = main()
    except Exception:  # `os._exit` would hide it
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)  # a thread that still waits for something does not keep us
