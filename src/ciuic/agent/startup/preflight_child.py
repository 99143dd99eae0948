"""Looks at this node before it trains, in a process of its own: a driver or a file server may not answer.

python -P -m ciuic.agent.startup.preflight_child ATTEMPT_DIR NODE GPUS DEVICES [cuda]

Prints one line of JSON. DEVICES "-": all, "" none. With `cuda`, torch's CUDA version is compared with the driver's.
"""

import errno
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from ciuic.agent.child import report
from ciuic.agent.diagnostics import devices
from ciuic.config.job_sizes.capacities import GPU_MIB, HOST_MIB
from ciuic.messages import Message
from ciuic.node.gpu_health import visible
from ciuic.node.logind import read_logind, shm_is_private
from ciuic.node.memory_limit import memory_limit
from ciuic.node.preflight import SHM, Figures, Foreign, Shared, judge
from ciuic.states import ExitCode
from ciuic.system.cuda_version import judge_cuda, measure_cuda
from ciuic.system.process_tree import read_text
from ciuic_hook.shared.proc import read_sizes

_GPUS_S = 30.0
_WRITES = 3


def probe_directory(directory: Path, node: str, clock: Callable[[], float] = time.time) -> Shared:
    """Write, sync, read back and remove a small file, a few times. `clock` is what the file server's is held against."""
    path = directory / f".preflight-{node}"
    content = os.urandom(64)
    taken: list[float] = []
    offset: float | None = None
    try:
        for _ in range(_WRITES):
            begun, begun_at = time.monotonic(), clock()
            with path.open("wb", buffering=0) as file:
                file.write(content)
                os.fsync(file.fileno())
            taken.append(time.monotonic() - begun)
            offset = path.stat().st_mtime - (begun_at + clock()) / 2
        if path.read_bytes() != content:
            return Shared(problem=Message("agent.readback_mismatch", path=path))
        path.unlink()
    except OSError as error:
        if error.errno in {
            errno.ENOSPC,
            errno.EDQUOT,
        }:  # full for every node: no reason to do without this one
            path.unlink(missing_ok=True)
            return Shared(free=0)
        return Shared(problem=f"{error.filename or path}: {error.strerror}")
    return Shared(write_s=statistics.median(taken), offset_s=offset, free=shutil.disk_usage(directory).free)


def _space() -> dict[str, int]:
    found = {}
    for place in dict.fromkeys((SHM, tempfile.gettempdir())):
        try:
            if (usage := shutil.disk_usage(place)).total:  # a tmpfs without a limit reports zeros
                found[place] = usage.free
        except OSError:
            found[place] = 0
    return found


def _ours(gpus: Sequence[Mapping[str, Any]], allowed: str) -> list[Mapping[str, Any]]:
    """Those that this job may use."""
    return list(gpus) if allowed == "-" else visible(gpus, allowed)


def read_figures(directory: Path, node: str, gpus: int, allowed: str, *, cuda: bool = False) -> Figures:
    """Everything that is judged."""
    found: list[Mapping[str, Any]] = []
    problem = ""
    if gpus:
        try:
            found = _ours(devices.ask(seconds=_GPUS_S), allowed)
        except devices.DevicesError as error:
            problem = str(error)
    memory, logind = read_sizes(), read_logind()
    return Figures(
        gpus_wanted=gpus,
        gpus=found,
        gpus_problem=problem,
        foreign=[
            Foreign(
                gpu=gpu["index"], pid=one["pid"], mib=one["mib"], name=read_text(one["pid"], "comm").strip()
            )
            for gpu in found
            for one in gpu.get("processes", ())
        ],
        memory_free=memory.get("MemAvailable"),
        memory=memory.get("MemTotal"),
        memory_limit=memory_limit(),
        cuda=judge_cuda(measure_cuda()) if cuda else None,
        space=_space(),
        shm_size=shutil.disk_usage(SHM).total if os.access(SHM, os.F_OK) else 0,
        removes_ipc=logind is not None and logind.removes_ipc and not shm_is_private(),
        shared=probe_directory(directory, node),
    )


def capacities(seen: Figures) -> dict[str, int]:
    """MiB of the smallest GPU and of the host memory that the job may use, as far as they are known."""
    gpu = min((gpu["memory_total_mib"] for gpu in seen.gpus if gpu.get("memory_total_mib")), default=0)
    host = min(filter(None, (seen.memory, seen.memory_limit)), default=0) >> 20
    return {key: size for key, size in ((GPU_MIB, gpu), (HOST_MIB, host)) if size}


def main(arguments: Sequence[str]) -> int:
    """Print what speaks against this node."""
    directory, node, gpus, allowed, *options = arguments
    seen = read_figures(Path(directory), node, int(gpus), allowed, cuda="cuda" in options)
    facts = {"write_ms": round(seen.shared.write_s * 1e3, 1), "offset_s": seen.shared.offset_s}
    facts |= capacities(seen)
    report(**asdict(judge(seen)), facts=facts)
    return ExitCode.FINISHED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
