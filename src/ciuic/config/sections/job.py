"""[job] and [node]: the resources to request, and the setup of each node."""

from collections.abc import Mapping
from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from ciuic.config import variables
from ciuic.config.executors import executor_of
from ciuic.config.sections.base import Section
from ciuic.config.sections.scope import CUSTOM, NOT_SBATCH, TRAINER
from ciuic.messages import Message
from ciuic.system import hostlist
from ciuic.system.errors import located

# What Slurm takes as a name. No blanks, quotes or shell characters: refused here, not repaired later.
Word = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.,:@/+=-]*$")]
VariableName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$")]
SbatchKey = Annotated[str, StringConstraints(pattern=r"^[a-z][a-z0-9_-]*$")]
# A value of an sbatch option may hold blanks and quotes (it is quoted), but a newline would end the line.
SbatchValue = Annotated[str, StringConstraints(pattern=r"^[^\x00-\x1f\x7f]*$")]
Mount = Annotated[str, StringConstraints(pattern=r"^/[^\s,:]*(:/[^\s,:]*)?$")]

OWNED_BY_US = frozenset(
    {
        "job_name",
        "comment",
        "dependency",
        "requeue",
        "no_requeue",
        "no_kill",
        "signal",
        "open_mode",
        "output",
        "error",
        "export",
        "nodes",
        "ntasks_per_node",
        "chdir",
        "array",
        "parsable",
        "wait",
    }
)


class Job(Section):
    executor: Literal["local", "slurm", "platform"] = "local"
    """`slurm` submits a job; `local` starts the same agents on this machine, without Slurm. `--id` sets `platform`
    when the same command is started on several nodes."""
    nodes: Annotated[int, Field(ge=1, le=100_000)] = 1
    """Nodes that train. With `local` each "node" is one agent process on this machine."""
    spare_nodes: Annotated[int, Field(ge=0, le=1000)] = 0
    """Extra nodes in the same allocation that replace a lost node without a new job. The job starts with fewer if
    not all are available."""
    min_nodes: Annotated[int, Field(ge=0, le=100_000), TRAINER.else_dropped()] = 0
    """Fewest nodes to continue on, in the same job and with the same global batch, when a node is lost and no spare is
    left. The next job has all `nodes` again. 0 submits a new job instead."""
    gpus_per_node: Annotated[int, Field(ge=0, le=64)] = 0
    """GPUs requested per node; 0 trains on CPU."""
    gpu_memory_gib: Annotated[float, Field(ge=0), TRAINER] = 0.0
    """Memory of one GPU, for the estimate of `check` and `submit`; not passed to Slurm. 0 takes it from the GPU type
    in `sbatch` or `partition`, or from this machine's GPUs."""
    ranks_per_node: Annotated[int, Field(ge=1, le=32)] = 1
    """Workers per node, normally one per GPU. At most 32, the capacity of a heartbeat."""
    cpus_per_node: Annotated[int, Field(ge=0)] = 0
    """CPU cores requested per node; 0 uses the partition's default."""
    time_limit_min: Annotated[int, Field(ge=1)] = 7 * 24 * 60
    """Time limit of one job, in minutes or as for `sbatch --time` ("2-00:00:00"). Longer runs continue in a new job
    automatically. The default is cut to the limit of the partition and the QOS; without Slurm it is a year."""
    signal_before_limit_s: Annotated[int, Field(ge=10, le=65_000)] = 300
    """Seconds before the time limit at which workers are signalled to save. Slurm may signal up to 60 s early."""
    partition: Word = ""
    """Slurm partition; "" uses SBATCH_PARTITION, else the cluster's default."""
    account: Word = ""
    """Slurm account; "" uses SBATCH_ACCOUNT, else your default."""
    qos: Word = ""
    """Slurm QOS; "" uses SBATCH_QOS, else your default."""
    allocation: Annotated[str, StringConstraints(pattern=r"^[0-9]*$")] = ""
    """ID of a running Slurm job of yours in which the run starts as steps, instead of submitting jobs. `--follow`
    sets it inside `salloc` or a batch job."""
    exclude: list[Word] = Field(default_factory=list)
    """Nodes to exclude (names, or ranges such as "gpu[01-04]"), in addition to those the supervisor excludes after
    failures."""
    image: Annotated[str, NOT_SBATCH] = ""
    """Container image to run in, with ciuic in it (`make image`): a .sqsh file or [USER@][REGISTRY#]NAME for pyxis, a
    .sif file for Apptainer; "" runs on the node itself."""
    container: Annotated[Literal["pyxis", "apptainer"], NOT_SBATCH] = "pyxis"
    """Container runtime: Slurm's pyxis plugin (enroot), or `apptainer exec` in each task."""
    image_python: Annotated[str, NOT_SBATCH] = "/opt/ciuic/bin/python"
    """Python in the image that has ciuic; `make image` puts it there."""
    mounts: Annotated[list[Mount], NOT_SBATCH] = Field(default_factory=list)
    """Additional container mounts, as "/path" or "/path:/path/inside". The run, data and [node] stage directories
    are mounted automatically under their host paths."""
    sbatch: dict[SbatchKey, SbatchValue] = Field(default_factory=dict)
    """Further sbatch options, as `key = "value"` or `flag = true`; the ones that ciuic sets itself are refused."""
    command: Annotated[list[str], CUSTOM] = Field(default_factory=list)
    """Command of each worker; empty runs the built-in trainer. It gets RANK, WORLD_SIZE and MASTER_*. Without
    `workdir` it starts in the run directory, and file arguments are resolved relative to the recipe, then to the
    submission directory."""
    launch: Annotated[Literal["auto", "rank", "node", "once"], CUSTOM.only("node", "once").else_dropped()] = (
        "auto"
    )
    """How often `command` is started. rank: once per rank. node: once per node, for a launcher such as torchrun. once:
    on the first node only, for a command that calls srun. auto: by the launcher that the command names."""
    script: str = ""
    """The sbatch script that this run was submitted from. Set by `ciuic submit SCRIPT`."""
    workdir: Annotated[str, CUSTOM.else_dropped()] = ""
    """Directory in which `command` starts, relative to the recipe. If set, no argument is rewritten."""
    setup: Annotated[list[str], CUSTOM.else_dropped()] = Field(default_factory=list)
    """Lines that bash runs before `command` at each start, such as `module load cuda`. A failing line fails the start."""
    inherit_environment: bool = False
    """Give every attempt the submitter's whole environment. Secrets are not stored: the supervisor must have them."""
    warm: bool = True
    """Restart from a process that has done its imports: the built-in trainer's fork server, or a parked copy of each
    rank of a custom script."""
    export: list[VariableName] = Field(default_factory=list)
    """Environment variables to pass from the submitter to the workers. Values are never stored, so the supervisor
    needs them in its environment to submit later attempts."""
    environment: dict[VariableName, str] = Field(default_factory=dict)
    """Variables for the workers, with their values (no secrets: this file is copied). `$NAME` and `~` are expanded
    on the node, so the values that they stand for are not stored."""
    expand_variables: bool = True
    """false takes `$NAME` and `~` in `environment` and `command` literally, as runs without this setting do."""

    def environment_on(self, node: Mapping[str, str]) -> dict[str, str]:
        """`environment` as the workers get it on a node that has these variables."""
        return variables.assign(self.environment, node) if self.expand_variables else dict(self.environment)

    def undefined_on(self, node: Mapping[str, str]) -> list[str]:
        """Variables that `environment` refers to and that this node lacks."""
        values = self.environment_on(dict.fromkeys(node, "-")).values() if self.expand_variables else ()
        return sorted({name for value in values for name in variables.referenced(value)})

    @property
    def inherited(self) -> list[str]:
        """Variables that the job takes from the submitter: `export`, and those that `environment` refers to."""
        values = self.environment.values() if self.expand_variables else ()
        names = (name for value in values for name in variables.referenced(value))
        return [*self.export, *(name for name in names if not variables.node_specific(name))]

    @property
    def excluded(self) -> list[str]:
        """The nodes of `exclude`, and those of sbatch's option of that name."""
        return [*self.exclude, *hostlist.expand(self.sbatch.get("exclude", ""))]

    @property
    def launch_mode(self) -> Literal["rank", "node", "once"]:
        """`launch`, which loading a recipe resolves. Runs that are stored without it start one command per rank."""
        return "rank" if self.launch == "auto" else self.launch

    @property
    def world_size(self) -> int:
        """Workers in all."""
        return self.nodes * self.ranks_per_node

    def is_reduced(self, ranks: int) -> bool:
        """Whether a generation of so many ranks continues on fewer nodes."""
        return self.min_nodes > 0 and 0 < ranks < self.world_size

    def contradictions(self) -> list[str]:
        found = []
        if self.min_nodes > self.nodes:
            found.append(
                located("min_nodes", Message("shapes.above_nodes", least=self.min_nodes, nodes=self.nodes))
            )
        if self.gpus_per_node and self.ranks_per_node > self.gpus_per_node:
            found.append(
                located(
                    "ranks_per_node",
                    Message("config.too_few_gpus", workers=self.ranks_per_node, gpus=self.gpus_per_node),
                )
            )
        if self.signal_before_limit_s >= self.time_limit_min * 60:
            found.append(
                located(
                    "signal_before_limit_s",
                    Message(
                        "config.signal_too_early",
                        seconds=self.signal_before_limit_s,
                        minutes=self.time_limit_min,
                    ),
                )
            )
        if self.image and not executor_of(self).scheduler:
            found.append(located("image", Message("config.local_container")))
        if executor_of(self).nodes_join:
            unusable = {"spare_nodes": self.spare_nodes, "launch": self.launch == "once"}
            found += [
                located(key, Message("platform.every_node_trains")) for key in unusable if unusable[key]
            ]
        taken = sorted(key for key in self.sbatch if key.replace("-", "_") in OWNED_BY_US)
        found += [located(f"sbatch.{key}", Message("config.reserved_sbatch_option")) for key in taken]
        return found


class Node(Section):
    interface: str = ""
    """Network interface for the process group, such as `ib0`; "" selects one automatically (see `ciuic tune
    --explain`)."""
    preflight: bool = True
    """Check each node before training: GPUs, other processes on them, memory, disks, the run directory and the
    clock. A node that fails reports why and leaves the job."""
    compare_s: Annotated[float, Field(ge=0, le=600)] = 0.0
    """Time limit in seconds for pairwise node tests (all-gather, matrix multiplication) at the start of each
    attempt; 0 disables them. A node that is slow, drops packets or miscalculates leaves the job. Allow 120 with
    eight GPUs, which are tested in turn. Needs Slurm and at least three nodes, spares included."""
    bind_cpus: Annotated[bool, NOT_SBATCH] = True
    """Bind each worker to the job's CPUs on its GPU's NUMA node. No effect without GPUs or topology information."""
    stage: Annotated[str, TRAINER] = ""
    """Directory on node-local disk, such as `/nvme` or `$TMPDIR`. The data set is copied there once per node during
    training, and verified parts are read from there. "" disables staging."""
    stage_gb: Annotated[float, Field(ge=0), TRAINER] = 0.0
    """Size limit for all of this user's staged data, in GB (10⁹ bytes); 0 fills the disk until 5 % is free."""
    metrics_port: Annotated[int, Field(ge=0, le=65_000)] = 0
    """Port of the node agent's Prometheus exporter; 0 disables it. Local "nodes" use consecutive ports."""
    metrics_address: str = "127.0.0.1"
    """Listen address of the exporter; 0.0.0.0 if Prometheus runs on another machine."""
