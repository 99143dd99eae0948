"""What the agent tells its snapshot server."""

from dataclasses import dataclass
from pathlib import Path

from ciuic.formats.layout import AttemptDir, RunDir


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Fixed for the server's life. `nodes` includes the spares. `sharers`: agents that share this machine's memory.

    `limit_bytes` is checkpoint.memory_limit_gb and `requested_bytes` Slurm's memory request; 0 if there is none.
    """

    run_dir: str
    attempt: int
    node: str
    nodes: int
    replicate: bool = True
    background: bool = True
    limit_bytes: int = 0
    requested_bytes: int = 0
    sharers: int = 1
    ranks_per_node: int = 1
    cpu_cores: float = 1.0
    network_share: float = 0.25
    on_demand: bool = False  # start only once a rank of the job asks for a server
    room_wait_s: float = 0.0  # for how long a flush waits for room on a full disk

    @property
    def run(self) -> RunDir:
        return RunDir(path=Path(self.run_dir))

    @property
    def place(self) -> AttemptDir:
        return self.run.attempt(self.attempt)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The current generation. `address`: this node's on the chosen network, empty until that is known.

    A flush leaves out snapshots of generations before `flush_since`, and those that lack one of `skip_windows`.
    """

    generation: int = 0
    members: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    address: str = ""
    flush_since: int = 0
    skip_windows: tuple[tuple[int, int], ...] = ()
    running: bool = False  # the generation's workers may still save
    after_oom: bool = False  # see `Control`

    def replica_targets(self, node: str) -> tuple[str, ...]:
        """Where this member's replicas may go: to the next member, or to a spare if it is the only one."""
        if len(self.members) < 2 or node not in self.members:
            return self.spares
        return (self.members[(self.members.index(node) + 1) % len(self.members)],)
