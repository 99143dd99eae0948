"""Measure how long a write to the runs' directory takes to become visible on other nodes.

`srun -N2 ciuic doctor`: each node counts in a file of its own and writes down what it has read of the others. A count
is answered once every other node has written it down: there and back, by this node's clock alone.
"""

import contextlib
import json
import os
import re
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ciuic.messages import Message
from ciuic.supervisor.doctor.finding import Finding, failure, ok, skipped, warning
from ciuic.system.files import read_bytes
from ciuic.system.nfs import open_shared

ID = "storage.lag"
LIMIT_S = 30.0  # from the first of srun's tasks to the last; below the limit of a probe
_ROUNDS = 5
_POLL_S = 0.05
_LATE_S = 10.0  # the least silence after which a node is called lost, by default


@dataclass(frozen=True, kw_only=True)
class Step:
    """The place of this process in a step of Slurm with one task, or the first of several, on each node."""

    name: str
    node: int
    nodes: int


@dataclass(frozen=True, kw_only=True)
class VisibilitySeen:
    """`taken_s`: there and back to all nodes, for each count that was answered. `silent`: nodes never heard."""

    nodes: int
    taken_s: tuple[float, ...] = ()
    silent: tuple[int, ...] = ()


@dataclass(kw_only=True)
class _File:
    """What a node writes: its count, the counts that it has read, and whether it has no more questions."""

    count: int = 0
    read: dict[str, int] = field(default_factory=dict)
    done: bool = False


def step_of(environ: Mapping[str, str]) -> Step | None:
    """None outside of a step over several nodes (a batch script is no step), and on all but one task of a node."""
    numbers = [environ.get(name, "") for name in ("SLURM_NODEID", "SLURM_STEP_NUM_NODES", "SLURM_LOCALID")]
    if not all(number.isdigit() for number in numbers) or "SLURM_STEP_ID" not in environ:
        return None
    node, nodes, local = map(int, numbers)
    if nodes < 2 or local > 0:
        return None
    name = f"{environ.get('SLURM_JOB_ID', '')}-{environ['SLURM_STEP_ID']}"
    return Step(name=re.sub(r"[^\w-]", "", name), node=node, nodes=nodes)


def probe_news(root: Path, environ: Mapping[str, str]) -> list[Finding]:
    """Asks the other nodes, when this is one of several."""
    step = step_of(environ)
    place = next(parent for parent in (root, *root.parents) if parent.is_dir())
    return [judge_news(measure_news(place, step) if step else None)]


def measure_news(
    place: Path,
    step: Step,
    *,
    limit_s: float = LIMIT_S,
) -> VisibilitySeen:
    """Counts until every node has answered a few times, stays until all have, and leaves nothing behind."""
    folder = place / f".doctor-lag-{step.name}"
    folder.mkdir(exist_ok=True)
    others = [str(number) for number in range(step.nodes) if number != step.node]
    own, heard, taken, written = _File(count=1), set[str](), list[float](), b""
    asked_at, until = time.monotonic(), time.monotonic() + limit_s
    try:
        while time.monotonic() < until:
            files = {number: found for number in others if (found := _read(folder / number)) is not None}
            heard |= files.keys()
            own.read |= {number: found.count for number, found in files.items()}
            answers = [found.read.get(str(step.node), 0) for found in files.values()]
            if not own.done and len(answers) == len(others) and min(answers) >= own.count:
                # The first answer waits for the last of the nodes to start.
                taken += [time.monotonic() - asked_at] if own.count > 1 else []
                own.done = len(taken) >= _ROUNDS
                own.count, asked_at = own.count + 1, time.monotonic()
            if (text := json.dumps(asdict(own)).encode()) != written:
                _write(folder / str(step.node), written := text)
            # Whoever was heard and is gone had all its answers, and ours among them.
            if own.done and all(
                files[number].done if number in files else not (folder / number).exists() for number in others
            ):
                break
            time.sleep(_POLL_S)
    finally:
        with contextlib.suppress(OSError):  # the last one takes the folder along
            (folder / str(step.node)).unlink(missing_ok=True)
            folder.rmdir()
    silent = tuple(int(number) for number in others if number not in heard)
    return VisibilitySeen(nodes=step.nodes, taken_s=tuple(taken), silent=silent)


def judge_news(seen: VisibilitySeen | None) -> Finding:
    """What was measured, as a finding."""
    if seen is None:
        return skipped(ID, Message("doctor.visibility_skipped"))
    if seen.silent:
        return failure(
            ID,
            Message(
                "doctor.writes_invisible",
                nodes=seen.nodes,
                count=len(seen.silent),
                seconds=LIMIT_S,
                ids=", ".join(map(str, seen.silent)),
            ),
            "doctor.writes_invisible",
        )
    worst = max(seen.taken_s, default=LIMIT_S)
    text = Message("doctor.visibility", nodes=seen.nodes, seconds=worst, count=len(seen.taken_s))
    if not seen.taken_s:
        text = Message("doctor.visibility_timeout", nodes=seen.nodes, seconds=LIMIT_S)
    elif worst < _LATE_S:
        return ok(ID, text)
    return warning(ID, text, "doctor.visibility")


def _write(path: Path, data: bytes) -> None:
    """In place, as a heartbeat is: each rename would recall the NFS 4 delegations of the directory."""
    with os.fdopen(open_shared(path, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
        file.write(data.ljust(os.fstat(file.fileno()).st_size))
        os.fsync(file.fileno())


def _read(path: Path) -> _File | None:
    try:
        return _File(**json.loads(read_bytes(path) or b""))
    except (OSError, ValueError, TypeError):
        return None
