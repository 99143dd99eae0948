"""`ciuic profile RUN`: the profiles of a run as values and as a table."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, Literal

from rich.cells import cell_len

from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.profile import RankProfile, Region, Timing, read_profiles, trace_of
from ciuic.messages import localize, text
from ciuic.supervisor.core.messages.labels import label

VERSION: Final = 1
_COLUMNS = ("region", "seconds", "share", "device", "memory")


@dataclass(frozen=True, kw_only=True)
class _Rank(RankProfile):
    """The profile of one rank. Durations are seconds per step, memory is in bytes."""

    trace: str | None
    overhead: float | None = None


@dataclass(frozen=True, kw_only=True)
class _Profile:
    path: str
    ranks: list[_Rank]


@dataclass(frozen=True, kw_only=True)
class ProfileOutput:
    """The requested profiles, oldest first."""

    version: Literal[1]
    run: str
    profiles: list[_Profile]


def places(run: RunDir) -> list[Path]:
    """The directories of the run's profiles, oldest first."""
    return sorted(run.attempts.glob("*/profile/g*-*"))


def facts(run: RunDir, found: Sequence[Path]) -> dict[str, Any]:
    """`ciuic profile RUN --json`. Lengths in seconds a step, memory in bytes."""
    profiles = [_Profile(path=str(place), ranks=_ranks(place)) for place in found]
    return asdict(ProfileOutput(version=VERSION, run=run.run_id, profiles=profiles))


def _ranks(place: Path) -> list[_Rank]:
    return [
        _Rank(
            **vars(item),
            overhead=item.overhead,
            trace=str(trace_of(place, item.rank)) if item.timing else None,
        )
        for item in read_profiles(place)
    ]


def table(place: Path, language: str) -> str:
    """All ranks of one profile: where the time went, and which file to open."""
    found = read_profiles(place)
    parts = ["\n".join(_rank(place, item, language)) for item in found]
    shifted = len({item.first_step for item in found if item.timing}) > 1
    return "\n\n".join(parts + [text("profile_table.other_steps", language)] * shifted)


def _rank(place: Path, item: RankProfile, language: str) -> list[str]:
    steps = f"{item.first_step}-{item.first_step + item.steps - 1}"
    timing = item.timing
    if timing is None:
        return [f"rank {item.rank}: {localize(label('profile_error', item.error), language)}"]
    titles = [text(f"profile_table.column_{name}", language) for name in _COLUMNS]
    return [
        text("profile_table.rank", language, rank=item.rank, steps=steps, seconds=timing.step_s),
        cost(item, language),
        *_grid([titles, *_regions(timing.regions, timing, language)]),
        *_parts(timing, language),
        _communication(timing, language),
        text("profile_table.operators", language),
        *_grid([(one.name[:70], f"{one.seconds:.4f}", f"{one.calls:.0f}") for one in timing.operators]),
        f"trace: {trace_of(place, item.rank)}",
        "  " + text("profile_table.open_trace", language),
    ]


def cost(item: RankProfile, language: str) -> str:
    """The overhead of profiling."""
    if item.overhead is None:
        return text("profile_table.overhead_unknown", language)
    code = "profile_table.overhead_noisy" if item.overhead < 0 else "profile_table.overhead"
    return text(
        code,
        language,
        plain=item.plain_s,
        profiled=item.profiled_s,
        share=item.overhead,
        pause=item.stopped_s,
    )


def _parts(timing: Timing, language: str) -> list[str]:
    """The network's parts. Memory is the regions': parts come and go inside them."""
    if not timing.parts:
        return []
    said = text("profile_table.modules", language)
    return [said, *_grid([row[:-1] for row in _regions(timing.parts, timing, language)])]


def _regions(regions: Sequence[Region], timing: Timing, language: str) -> list[tuple[str, ...]]:
    return [
        (
            localize(label("region", region.name), language),
            f"{region.seconds:.4f}",
            f"{region.seconds / timing.step_s:.1%}" if timing.step_s else "-",
            f"{region.device_s:.4f}" if timing.device != "cpu" else "-",
            "-" if region.peak_bytes is None else f"{region.peak_bytes / 2**20:.1f} MiB",
        )
        for region in regions
    ]


def _communication(timing: Timing, language: str) -> str:
    share = f"{timing.exposed_s / timing.step_s:.1%}" if timing.step_s else "-"
    return text(
        "profile_table.communication", language, total=timing.comm_s, exposed=timing.exposed_s, share=share
    )


def _grid(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(cell_len(cell) for cell in column) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        first, *rest = row
        cells = [first + " " * (widths[0] - cell_len(first))]
        cells += [" " * (width - cell_len(cell)) + cell for cell, width in zip(rest, widths[1:], strict=True)]
        lines.append("  " + "  ".join(cells))
    return lines
