"""Checks of installed package versions and prebuilt DeepSpeed operators."""

import platform
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.supervisor.doctor.clients import ask
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped, warning
from ciuic.system.installation import _release, install_command, operators_directory

_TRAINING = ("torch", "deepspeed", "transformers")
_NCCL = re.compile(r"nvidia-nccl-cu\d+\Z")
_OPERATOR = "cpu_adam"


@dataclass(frozen=True, kw_only=True)
class PackagesSeen:
    """`versions`: by name. `wanted`: by name the least version, as ciuic's own metadata says.

    `verbs`: file of the library through which programs reach RDMA devices, "" where there is none. `release`: of Python,
    and of the C library.
    """

    versions: Mapping[str, str]
    wanted: Mapping[str, str]
    python: str
    operators: str
    built: bool
    verbs: str = ""
    release: str = ""


def measure_packages() -> PackagesSeen:
    """From the metadata of installed packages: torch is not imported."""
    versions = {(item.metadata["Name"] or "").lower(): item.version for item in metadata.distributions()}
    try:
        asked = metadata.requires("ciuic") or []
    except metadata.PackageNotFoundError:
        asked = []
    found = [re.match(r"([\w.-]+)>=([\d.]+)", line) for line in asked]
    extensions = operators_directory()
    return PackagesSeen(
        versions=versions,
        wanted={match[1].lower(): match[2] for match in found if match},
        python=sys.prefix,
        operators=str(extensions),
        built=any(extensions.rglob(f"{_OPERATOR}.so")),
        verbs=_verbs(),
        release=", ".join([platform.python_version(), " ".join(platform.libc_ver())]),
    )


def _verbs() -> str:
    """As the loader finds it; its real name has its version."""
    listed, _ = ask(10, "ldconfig", "-p")
    found = re.search(r"libibverbs\.so\.1 .*=> (\S+)", listed)
    return Path(found[1]).resolve().name if found else ""


def judge_packages(seen: PackagesSeen, config: RunConfig | None) -> list[Finding]:
    """Missing training packages are no fault of a machine that only supervises."""
    foreign = config is not None and bool(config.job.command)
    ours = ok("packages.ciuic", seen.versions.get("ciuic", "?"))
    found = [ours, ok("packages.python", seen.release)]
    found += [_package(name, seen, foreign=foreign) for name in _TRAINING]
    nccl = sorted(f"{name} {version}" for name, version in seen.versions.items() if _NCCL.match(name))
    found.append(
        ok("packages.nccl", ", ".join(nccl)) if nccl else skipped("packages.nccl", Message("doctor.no_nccl"))
    )
    verbs = seen.verbs or Message("doctor.no_verbs")
    found.append((ok if seen.verbs else skipped)("packages.rdma", verbs))
    return [
        *found,
        _operators(seen, offloads=config is not None and not foreign and config.deepspeed.offload_optimizer),
    ]


def _package(name: str, seen: PackagesSeen, *, foreign: bool) -> Finding:
    version, least = seen.versions.get(name, ""), seen.wanted.get(name, "")
    if not version:
        if foreign:
            return skipped(f"packages.{name}", Message("doctor.package_not_needed"))
        return warning(
            f"packages.{name}",
            Message("doctor.package_missing", prefix=seen.python),
            "doctor.package_missing",
            command=install_command("train"),
        )
    if least and _release(version) < _release(least):
        return Finding(
            id=f"packages.{name}",
            state=State.WARN,
            what=Message("doctor.package_old", version=version, minimum=least),
            why=Message("doctor.package_old_why"),
            fix=install_command("train"),
        )
    return ok(f"packages.{name}", version)


def _operators(seen: PackagesSeen, *, offloads: bool) -> Finding:
    if "deepspeed" not in seen.versions:
        return skipped("packages.operators", Message("doctor.no_deepspeed"))
    if seen.built:
        return ok(
            "packages.operators", Message("doctor.operator_ok", operator=_OPERATOR, path=seen.operators)
        )
    if not offloads:
        return skipped("packages.operators", Message("doctor.operator_optional", operator=_OPERATOR))
    return Finding(
        id="packages.operators",
        state=State.WARN,
        what=Message("doctor.operator_missing", operator=_OPERATOR, path=seen.operators),
        why=Message("doctor.operator_why"),
        fix="ciuic trainer build-ops",
    )
