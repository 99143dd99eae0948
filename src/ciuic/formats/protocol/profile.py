"""What the profile of one rank says: written beside its trace, read by the supervisor."""

import contextlib
import json
import subprocess
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from ciuic.formats.decoding import read_record
from ciuic.system import files
from ciuic.system.installation import module_command

VERSION = 1
TRACE = ".pt.trace.json.gz"  # what TensorBoard's profile plugin looks for; Perfetto opens it as it is
SLOW = "slow-"  # how the orders of profiles begin that slowness asked for
REST = "rest"  # the part of a step that no region names
_PATIENCE_S = 600.0


@dataclass(frozen=True, kw_only=True)
class Region:
    """A part of the step. `seconds` of the host and `device_s` of the device's work started in it, each a step.

    `peak_bytes`: the most memory in it, on a device what its allocator has given out, on a CPU what was allocated since
    the profile began; None: not known.
    """

    name: str
    seconds: float
    device_s: float = 0.0
    peak_bytes: int | None = None


@dataclass(frozen=True, kw_only=True)
class Operator:
    """Time of its own (on the device when there is one) and calls, both a step."""

    name: str
    seconds: float
    calls: float


@dataclass(frozen=True, kw_only=True)
class Timing:
    """Where the time of the profiled steps went; everything in seconds a step.

    `comm_s`: some communication was on its way. `exposed_s`: the part of it in which nothing was computed. `covered`:
    the share of the step that the regions make up. `parts`: of the network (attention, experts, …), forward and backward
    together; they lie inside the regions.
    """

    step_s: float
    device: str
    regions: tuple[Region, ...]
    covered: float
    comm_s: float
    exposed_s: float
    operators: tuple[Operator, ...]
    parts: tuple[Region, ...] = ()


@dataclass(frozen=True, kw_only=True)
class RankProfile:
    """One rank of a profile. `order`: whose wish it was; `ranks`: all that take part. `error`: why `timing` is missing.

    `plain_s`: a step of the same generation before it, not profiled (median), None: there were too few. `stopped_s`: how
    long the rank stood still at its end.
    """

    run: str
    attempt: int
    generation: int
    order: str
    first_step: int
    steps: int
    rank: int
    ranks: tuple[int, ...]
    plain_s: float | None
    profiled_s: float
    stopped_s: float
    timing: Timing | None = None
    error: str = ""

    @property
    def overhead(self) -> float | None:
        """By which share the profiled steps were slower than those before; None: not known."""
        return self.profiled_s / self.plain_s - 1 if self.plain_s else None


def summary_of(directory: Path, rank: int) -> Path:
    return directory / f"rank-{rank:05d}.json"


def trace_of(directory: Path, rank: int) -> Path:
    return directory / f"rank-{rank:05d}{TRACE}"


def raw_trace_of(directory: Path, rank: int) -> Path:
    return trace_of(directory, rank).with_suffix("")


def finish_profile(directory: Path, facts: dict[str, Any], keep: int) -> None:
    """Have a process of its own summarize the raw trace, or write why there is no summary. It blocks."""
    task = {"regions": facts.pop("regions", []), "profile": facts, "directory": str(directory), "keep": keep}
    profile, errors = RankProfile(**facts), ""
    if not profile.error:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            errors = subprocess.run(
                module_command("ciuic.trainer.profiling"),
                input=json.dumps(task),
                text=True,
                capture_output=True,
                timeout=_PATIENCE_S,
                check=False,
            ).stderr
    with contextlib.suppress(OSError):
        if not summary_of(directory, profile.rank).exists():  # the agent cannot learn a child's exit code
            error = profile.error or errors.strip().rpartition("\n")[2] or "no_summary"
            directory.mkdir(parents=True, exist_ok=True)
            write_profile(directory, replace(profile, error=error))


def write_profile(directory: Path, profile: RankProfile) -> None:
    """Written last: a reader that sees it finds the trace."""
    files.replace_json(summary_of(directory, profile.rank), {"version": VERSION, **asdict(profile)})


def read_profile(path: Path) -> RankProfile | None:
    """The summary in this file, None when it is not there.

    Raises:
        ValueError: it is there and cannot be understood.
    """
    return read_record(RankProfile, path)


def read_profiles(directory: Path) -> list[RankProfile]:
    """The summaries that can be read, by rank."""
    found = []
    for path in sorted(directory.glob("rank-*.json")):
        try:
            profile = read_profile(path)
        except (OSError, ValueError):  # it stays in the directory for people
            continue
        if profile is not None:
            found.append(profile)
    return found
