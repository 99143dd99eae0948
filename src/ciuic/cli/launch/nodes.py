"""Whether a command is one of several, each on its own node, and the refusal if it would train alone."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from ciuic.config import ConfigError, Problem, load
from ciuic.config.executors import PLATFORM, executor_of
from ciuic.config.launchers import Launcher, launcher_of
from ciuic.config.sections.job import Job
from ciuic.messages import Message
from ciuic.slurm.submission.platforms import Position, position
from ciuic.system.masking import masker
from ciuic.system.secrets import conceal_words


def joining(launcher: Launcher | None, *, nodes: object, rank: int | None, master: str) -> Position | None:
    """This node's position among several; None if it is alone. The arguments are those of the command line."""
    if master:
        _export_master(master)
    found = position(os.environ, launcher)
    if rank is not None:
        found = replace(found, rank=rank)
    if isinstance(nodes, int) and (rank is not None or (found.rank is not None and not found.source)):
        found = replace(found, nodes=nodes, source=f"--nodes {nodes}")
    if not found.nodes:
        _refuse(Message("platform.bad_count", source=found.source))
    if found.rank is None and found.nodes == nodes:
        return None  # so many agents on this machine
    if found.nodes == 1 and not rank:
        return None
    _check(found, launcher, nodes)
    return found


def _check(found: Position, launcher: Launcher | None, nodes: object) -> None:
    if "TORCHELASTIC_RUN_ID" in os.environ:
        _refuse(Message("platform.under_torchrun"))
    if nodes not in (None, found.nodes):
        _refuse(Message("platform.two_counts", source=found.source, nodes=nodes))
    if found.rank is None:
        _refuse(Message("platform.no_rank", source=found.source))
    if found.rank >= found.nodes:
        _refuse(Message("platform.bad_rank", rank=found.rank, nodes=found.nodes))
    if launcher and not launcher.script and launcher.single_node_option:
        _refuse(Message("launchers.torchrun_alone", option=launcher.single_node_option, nodes=found.nodes))


def joining_recipe(path: Path, overrides: Sequence[str], *, rank: int | None, master: str) -> Position | None:
    """The platform's number of nodes replaces the recipe's, for which the rest of it need not be valid."""
    if not path.is_file():  # a pipe can be read only once
        return (
            joining(None, nodes=None, rank=rank, master=master) if started_by_platform(rank, None) else None
        )
    job = load(path, overrides, only=frozenset({"job"})).job
    launcher = launcher_of(job)
    if (
        executor_of(job).scheduler
        and rank is None
        and (shutil.which("sbatch") or not started_by_platform(rank, launcher))
    ):
        return None
    stated = any(item.partition("=")[0].strip() == "job.nodes" for item in overrides)
    found = position(os.environ, launcher)
    nodes = job.nodes if stated or not found.source or found.nodes == job.nodes else None
    return joining(launcher, nodes=nodes, rank=rank, master=master)


def settings_for(node: Position) -> dict[str, object]:
    return {"executor": PLATFORM, "nodes": node.nodes}


def started_by_platform(rank: int | None, launcher: Launcher | None, nodes: object = 1) -> bool:
    """Whether an installed sbatch is beside the point."""
    found = position(os.environ, launcher)
    several = found.nodes > 1 if found.source else nodes != 1
    return rank is not None or (
        (several or "JOB_COMPLETION_INDEX" in os.environ)
        and found.rank is not None
        and "SLURM_JOB_ID" not in os.environ
    )


def refuse_missing_nodes(job: Job, node: Position | None, *, has_id: bool, options: bool) -> None:
    """`options`: `--node-rank` or `--master-addr` was given."""
    executor = executor_of(job)
    if node is not None:
        return
    if executor.nodes_join or (options and (executor.scheduler or not has_id)):
        _refuse(Message("platform.needs_id"))
    if job.script or (has_id and not executor.scheduler):
        return
    launcher = launcher_of(job)
    found = position(os.environ if job.inherit_environment or not executor.scheduler else {}, launcher)
    if executor.scheduler:  # a login shell may have a number of nodes from some other job
        alone = found.nodes > job.nodes and (found.rank is not None or found.source.startswith("-"))
    else:
        alone = found.nodes > (1 if found.rank else job.nodes)
    if alone and executor.scheduler and (has_id or not started_by_platform(None, launcher)):
        _refuse(Message("platform.more_than_job", source=found.source, nodes=found.nodes), "job.nodes")
    if alone:
        _refuse(Message("platform.would_train_alone", source=found.source, command=_with_id()), "job.nodes")


def _with_id() -> str:
    words = conceal_words(sys.argv[1:], os.environ)[0]
    at = next((index + 1 for index, word in enumerate(words) if word in {"run", "submit"}), 0)
    added = [*(() if "--follow" in words else ("--follow",)), "--id", "JOB"]
    return masker(os.environ)(shlex.join(["ciuic", *words[:at], *added, *words[at:]]))


def _export_master(master: str) -> None:
    split = re.fullmatch(r"(\[.*\]|[^:]+):(\d+)", master)
    values = {"ADDR": split[1].strip("[]"), "PORT": split[2]} if split else {"ADDR": master}
    for name, value in values.items():
        os.environ[f"MASTER_{name}"] = os.environ[f"PET_MASTER_{name}"] = value


def _refuse(why: str, where: str = "--id") -> NoReturn:
    raise ConfigError("ciuic", [Problem(where=where, what=why)])
