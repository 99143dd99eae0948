"""The environment of a custom script in each launch mode."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.agent.workers.environment import (
    Placement,
    network_variables,
    retry_variables,
    worker_environment,
)
from ciuic.agent.workers.launch import Launch
from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.launchers import launcher_of, launcher_variables
from ciuic.config.sections.job import Job
from ciuic.formats.data import staged
from ciuic.slurm.submission.platforms import position

_THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")
_SIZES = ("TORCH_NCCL_TRACE_BUFFER_SIZE", "TORCH_FR_BUFFER_SIZE")
_DUMP_PATHS = ("TORCH_NCCL_DEBUG_INFO_PIPE_FILE", "TORCH_FR_DUMP_TEMP_FILE")
_TORCHRUN_PORT = 29500
_OF_A_RANK = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "LOCAL_SIZE")


def for_rank(job: Job, worker: Mapping[str, str], place: Placement, members: Sequence[str]) -> dict[str, str]:
    """`worker` as torchrun and srun would set it for this rank.

    Lightning takes its cluster environment from TORCHELASTIC_RUN_ID if that is set, and otherwise from SLURM_*.
    """
    own = {"TORCHELASTIC_RUN_ID": Path(place.run_dir).name}
    return {
        **_with_recorder(job, worker),
        **_unless_set(job, own | _node_variables(job, worker, place, members)),
    }


def for_node(
    job: Job, worker: Mapping[str, str], place: Placement, members: Sequence[str], agent: Mapping[str, str]
) -> dict[str, str]:
    """For a launcher: as for a single rank per node, without a local rank or our limits on threads."""
    limits = [name for name in _THREADS if name not in agent and name not in job.environment]
    kept = {
        name: value
        for name, value in _with_recorder(job, worker).items()
        if name not in {*_OF_A_RANK, *limits}
    }
    defaults = launcher_variables(job, place.node_rank, place.master, place.port)
    if job.nodes > 1 and launcher_of(job) is None:  # a program that may call torchrun
        defaults = {
            "PET_NNODES": str(place.nodes),
            "PET_NODE_RANK": str(place.node_rank),
            "PET_MASTER_ADDR": place.master,
            "PET_MASTER_PORT": str(place.port),
        }
    return defaults | kept | _unless_set(job, _node_variables(job, worker, place, members))


def for_once(
    config: RunConfig, agent: Mapping[str, str], base: Mapping[str, str], place: Placement, *, local: bool
) -> dict[str, str]:
    """What the command would see without ciuic, plus what the hook needs. `base`: `base_environment`."""
    kept = {
        name: value
        for name, value in agent.items()
        if name not in config.alerts.secrets and not name.startswith("SUBMITIT_") and name != "PYTHONSAFEPATH"
    }
    if config.monitor.log_pattern or not config.monitor.hook:  # its lines are to show its progress
        kept.setdefault("PYTHONUNBUFFERED", "1")
    ours = {
        "CIUIC_RUN_DIR": place.run_dir,
        "CIUIC_ATTEMPT": str(place.attempt),
        "CIUIC_GENERATION": str(place.generation),
        "CIUIC_RANKS": str(Path(place.page).parent),
    }
    if local:  # on Slurm these would reach the other nodes
        ours["CIUIC_NODE"] = place.node
        ours |= {} if config.monitor.hook else {"CIUIC_PAGE": place.page}
    ours |= {name: base[name] for name in (staged.VARIABLE,) if name in base}
    return _recorder_sizes(kept | config.job.environment_on(kept)) | ours


def for_joined(
    config: RunConfig, agent: Mapping[str, str], base: Mapping[str, str], place: Placement, launch: Launch
) -> dict[str, str]:
    """The node's own variables, unchanged, and what they lack for forming one group."""
    job, own = config.job, for_once(config, agent, base, place, local=True)
    launcher = launcher_of(job)
    given = position(own, launcher)
    port = given.port or (_TORCHRUN_PORT if given.master else place.port)
    place = replace(place, master=given.master or place.master, port=port)
    shape = {
        "NNODES": place.nodes,
        "NODE_RANK": place.node_rank,
        "MASTER_ADDR": place.master,
        "MASTER_PORT": port,
    }
    added = launcher_variables(job, place.node_rank, place.master, port)
    if not (launcher and launcher.single_node_option):
        added |= {prefix + name: str(value) for name, value in shape.items() for prefix in ("", "PET_")}
    for name in shape:  # a script's other calls of torchrun may be meant for one node
        if launcher and launcher.option(name.lower()) is not None:
            added.pop(f"PET_{name}", None)
    if job.launch_mode == "rank":  # ciuic is the launcher
        return added | for_rank(
            job, worker_environment(base, place, launch.control, launch.link), place, launch.go.members
        )
    if launcher is None and own.keys().isdisjoint({"RANK", "WORLD_SIZE"}):
        added |= {"RANK": str(place.node_rank), "WORLD_SIZE": str(place.nodes)}
    if config.node.interface or not given.master:
        added |= network_variables(own, launch.link)
    return added | own | retry_variables(launch.control)


def _with_recorder(job: Job, worker: Mapping[str, str]) -> dict[str, str]:
    """Without our paths for NCCL's dumps: the hook names them in each rank, which may see other directories."""
    ours = {name for name in _DUMP_PATHS if name in worker}
    kept = {name: value for name, value in worker.items() if name not in ours}
    return _recorder_sizes(kept | {name: job.environment[name] for name in ours & set(job.environment)})


def _recorder_sizes(variables: dict[str, str]) -> dict[str, str]:
    """Torch reads the size under one name up to 2.7, and under the other since."""
    size = next(filter(None, map(variables.get, _SIZES)), "256")
    return dict.fromkeys(_SIZES, size) | variables


def _unless_set(job: Job, variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in job.environment}


def _node_variables(
    job: Job, worker: Mapping[str, str], place: Placement, members: Sequence[str]
) -> dict[str, str]:
    """Slurm's variables describe the agents' step, with one task on each node, spares included."""
    found = {"NODE_RANK": str(place.node_rank), "GROUP_RANK": str(place.node_rank)}
    if "SLURM_PROCID" not in worker:
        return found
    per_node, first = place.local_world, place.node_rank * place.local_world
    layout = f"{per_node}(x{place.nodes})" if place.nodes > 1 else per_node
    values = {
        ("PROCID",): place.rank,
        ("LOCALID",): place.local_rank,
        ("NODEID",): place.node_rank,
        ("NTASKS", "NPROCS", "STEP_NUM_TASKS"): place.nodes * per_node,
        ("NTASKS_PER_NODE",): per_node,
        ("TASKS_PER_NODE", "STEP_TASKS_PER_NODE"): layout,
        ("NNODES", "JOB_NUM_NODES", "STEP_NUM_NODES"): place.nodes,
        ("GTIDS",): ",".join(map(str, range(first, first + per_node))),
    }
    if job.spare_nodes and executor_of(job).scheduler:  # scripts take the first name as their master
        values["NODELIST", "JOB_NODELIST", "STEP_NODELIST"] = ",".join(members)
    return found | {f"SLURM_{name}": str(value) for names, value in values.items() for name in names}
