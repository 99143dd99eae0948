"""Enumerations of states and causes. Unrecognized external values map to UNKNOWN."""

from enum import StrEnum

from ciuic_hook.shared.record import Source as Source  # noqa: PLC0414
from ciuic_progress import ExitCode as ExitCode  # noqa: PLC0414 - re-exported
from ciuic_progress import Phase as Phase  # noqa: PLC0414


class RunState(StrEnum):
    """The state of a run as people see it."""

    PENDING = "pending"
    STARTING = "starting"
    RUNNING = "running"
    RECOVERING = "recovering"
    COMPLETED = "completed"
    FAILED = "failed"
    PAUSED = "paused"
    CANCELLED = "cancelled"
    UNKNOWN = "unknown"

    @property
    def final(self) -> bool:
        """Whether the supervisor leaves the run alone (only `resume` wakes it)."""
        return self in {RunState.COMPLETED, RunState.FAILED, RunState.PAUSED, RunState.CANCELLED}


class VerdictKind(StrEnum):
    """What one observation of a run means."""

    HEALTHY = "healthy"
    PENDING = "pending"
    STARTING = "starting"
    HUNG = "hung"
    CRASHED = "crashed"
    NODE_LOST = "node-lost"
    SAVED = "saved"
    ENDED = "ended"
    REFUSED = "refused"
    SLOW = "slow"  # it trains, and people are told
    SILENT = "silent"  # no progress signal, output or checkpoint for long; people are told
    STALLED = "stalled"  # no progress for longer than usual, and no proof of a hang
    STOPPED = "stopped"  # a process is stopped, not yet for long enough to count as a hang
    SUSPENDED = "suspended"  # Slurm has suspended the job, which is waited for
    TOO_SLOW = "too-slow"  # a node is given up for its slowness
    DIVERGING = "diverging"  # its numbers look wrong, and people are told
    DIVERGED = "diverged"  # its numbers are wrong, and the policy ends this generation
    COMPLETED = "completed"
    CANCELLED = "cancelled"
    UNKNOWN = "unknown"


class Cause(StrEnum):
    """Why something failed. One vocabulary for journal, alerts, metrics and `diagnose`."""

    COMM_TIMEOUT = "comm-timeout"
    COMM_PEER = "comm-peer"
    RENDEZVOUS = "rendezvous"
    PORT = "port"
    NETWORK = "network"
    GPU_OOM = "gpu-oom"
    GPU_HARDWARE = "gpu-hardware"
    GPU_ERROR = "gpu-error"
    HOST_OOM = "host-oom"
    DISK_FULL = "disk-full"
    FILESYSTEM = "filesystem"
    DATALOADER = "dataloader"
    CONFIG = "config"
    IMPORT = "import"
    DATA = "data"
    CHECKPOINT = "checkpoint"
    TRACEBACK = "traceback"
    NAN = "nan"
    LOSS_SPIKE = "loss-spike"
    SLOW = "slow"
    SILENCE = "silence"
    LOSS_SCALE = "loss-scale"
    PREEMPTED = "preempted"
    TIME_LIMIT = "time-limit"
    NODE_FAILURE = "node-failure"
    LAUNCH = "launch"
    CANCELLED = "cancelled"
    SIGNAL = "signal"
    HANG = "hang"
    EARLY_EXIT = "early-exit"
    UNEXPLAINED = "unexplained"
    NONE = "none"

    @property
    def names_a_peer(self) -> bool:
        """Whether the message blames somebody else: a victim's cause."""
        return self in {Cause.COMM_TIMEOUT, Cause.COMM_PEER}


class JobState(StrEnum):
    """What the queue says of a job, whatever the queue."""

    PENDING = "pending"
    RUNNING = "running"
    ENDING = "ending"
    HELD = "held"
    ENDED_OK = "ended-ok"
    ENDED_FAILED = "ended-failed"
    ENDED_LIMIT = "ended-limit"
    ENDED_PREEMPTED = "ended-preempted"
    ENDED_NODE = "ended-node"
    ENDED_CANCELLED = "ended-cancelled"
    GONE = "gone"
    UNKNOWN = "unknown"

    @property
    def alive(self) -> bool:
        """Whether processes of this job may exist or come into being."""
        return self in {JobState.PENDING, JobState.RUNNING, JobState.ENDING, JobState.HELD}

    @property
    def ended(self) -> bool:
        """Whether the queue is sure that nothing of the job is left."""
        return self.value.startswith("ended") or self is JobState.GONE


class ControlPhase(StrEnum):
    """What control.json asks of the agents."""

    PREPARE = "prepare"
    GO = "go"
    SAVE = "save"
    LEAVE = "leave"


class AgentPhase(StrEnum):
    """What a node agent says of itself in its heartbeat."""

    STARTING = "starting"
    READY = "ready"
    RUNNING = "running"
    WAITING = "waiting"
    LEAVING = "leaving"
    UNKNOWN = "unknown"
