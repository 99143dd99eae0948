"""Find other distributions that install a package with the name of one of ciuic's."""

import csv
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

from contract.installation import HOME, pip_command
from contract.messages import Message, join
from supervisor.doctor.finding import Finding, State, ok

_ID = "packages.collisions"
_PACKAGES = frozenset({"contract", "slurm", "supervisor", "trainer"})
_COMPATIBLE = frozenset({"ciuic", "supervisor"})  # supervisord shares a folder with us, but no module


def check_collisions(distributions: Iterable[metadata.Distribution], home: Path = HOME) -> Finding:
    """Fails for files written into ciuic's packages under `home`; warns of a namesake elsewhere on the path."""
    inside: dict[str, str] = {}
    elsewhere: dict[str, str] = {}
    for other in distributions:
        shared = _PACKAGES & _top_level_folders(other)
        if not shared or (name := _name(other)).lower() in _COMPATIBLE:
            continue
        folder = Path(str(other.locate_file(""))).resolve()
        paths = join([folder / package for package in sorted(shared)], "list")
        if folder == home.resolve():
            inside[name] = Message("doctor.collision", name=name, paths=paths)
        else:
            elsewhere[name] = Message("doctor.namesake", name=name, paths=paths)
    if not inside and not elsewhere:
        return ok(_ID, Message("doctor.no_collision"))
    return Finding(
        id=_ID,
        state=State.FAIL if inside else State.WARN,
        what=join([*sorted(inside.values()), *sorted(elsewhere.values())]),
        why=Message("doctor.collision_why" if inside else "doctor.namesake_why"),
        fix=Message("doctor.collision_fix", command=pip_command("uninstall", *sorted(inside), "ciuic"))
        if inside
        else Message("doctor.namesake_fix"),
    )


def _top_level_folders(distribution: metadata.Distribution) -> set[str]:
    """Eggs and some system packages have no RECORD. Unreadable metadata must not hide other collisions."""
    try:
        if record := distribution.read_text("RECORD"):
            return {row[0].partition("/")[0] for row in csv.reader(record.splitlines()) if row}
        return set((distribution.read_text("top_level.txt") or "").split())
    except (OSError, ValueError, csv.Error):
        return set()


def _name(distribution: metadata.Distribution) -> str:
    return str((distribution.metadata.get_all("Name") or ["?"])[0])
