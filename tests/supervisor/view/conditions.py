"""For each kind of condition, a run in which it holds: its journal, what is observed, and its settings."""

from dataclasses import dataclass, field, replace

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.warnings import Warned
from ciuic.formats.protocol.runaway_output import RUNAWAY_OUTPUT
from ciuic.formats.snapshots.report import SNAPSHOTS, Mode, SnapshotReport
from ciuic.messages import Message
from ciuic.replicas.report import Report
from ciuic.replicas.store import Trouble
from ciuic.replicas.target import Kind
from ciuic.states import AgentPhase, JobState
from ciuic.supervisor.core.model.observation import CheckpointNote, Observation, QueueReading, ResumeFacts
from tests.supervisor.core.make import BEGUN, NOW, bare, control, node, seen, worker

AT = {"attempt": 1, "generation": 1}
WHY = Message("recovery.repeated", step=65)
TOPICS = ("skip", "kills", "loss_jump", "disk", "disk_later", "memory", "save", "folder", "gpu", "alerts")


@dataclass(frozen=True)
class Scene:
    """`events` follow `start`. `alerted`: false where a condition has no alert of its own."""

    events: tuple = ()
    observation: Observation = field(default_factory=seen)
    settings: dict = field(default_factory=dict)
    start: tuple = BEGUN
    now: float = NOW
    alerted: bool = True
    disk_problem: str = ""
    damage: bytes = b""
    unknown_setting: str = ""


def queued(state, reason, **changes):
    job = QueueReading(state=state, reason=reason, job_id="77")
    return Scene(
        start=BEGUN[:3],
        observation=Observation(attempt=1, generation=1, job=job, control=control()),
        **changes,
    )


def noticed(verdict, cause):
    return Scene((ev.Noticed(**AT, verdict=verdict, cause=cause, reason=WHY, step=9, signature=""),))


def snapshots(**fields):
    health = {SNAPSHOTS: SnapshotReport(**fields).encode()}
    return Scene(observation=seen(node(0, health=health), node(1, health=health)))


def resuming(**facts):
    return Scene(observation=seen(resume=ResumeFacts(**facts)))


STALL = ev.Noticed(
    **AT, verdict="stalled", cause="stall", reason=WHY, step=10, signature="", limits={"stalled_s": 9.0}
)
SMALLER = ev.GenerationIntended(**AT, members=("n0", "n1"), reason="", reduced=WHY, micro_batch=1)
REFUSED = ev.SubmitFailed(attempt=1, reason="Invalid account", permanent=False)
BEHIND = Report(where="s3://bucket/x", behind_since=NOW - 9000, trouble=Trouble.UNREACHABLE)
LOW_MEMORY = Message("snapshot_server.pressure", left=1.0, node="n0", held=2.0, advice="ask for more")
SLURM = {"job": {"executor": "slurm"}}

SCENES = {
    **{topic: Scene((Warned(topic=f"{topic}:1", reason=WHY),)) for topic in TOPICS},
    "slow": noticed("slow", "slow"),
    "diverging": noticed("diverging", "nan"),
    "silent": noticed("silent", "silence"),
    "stalled": Scene((STALL,), seen(*(node(n, worker(n, idle_s=200.0)) for n in (0, 1)))),
    "disk_unwritable": Scene(disk_problem=WHY, alerted=False),  # that alert cannot pass through the journal
    "inexact_resume": Scene((ResumeChecked(**AT, step=5, lost=("optimizer",)),)),
    "skipped_samples": Scene(
        (ev.BoundsSet(min_step=0, max_step=-1, skip_windows=((8, 16),)),), alerted=False
    ),
    "observe_only": Scene(settings={"supervisor": {"observe_only": True}}, alerted=False),
    "unmanaged": Scene(settings={"metadata": {"labels": {"ciuic.io/watchdog": "false"}}}, alerted=False),
    "unknown_settings": Scene(unknown_setting="from_the_future", alerted=False),
    "journal_damaged": Scene(damage=b"broken\n", alerted=False),
    "saves_failing": Scene((ev.SaveFailed(**AT, step=9, cause="disk-full", reason=WHY),)),
    "runaway_output": Scene(
        observation=seen(node(0, health={RUNAWAY_OUTPUT: {"omitted_bytes": 9e6}}), node(1))
    ),
    "snapshots_off": snapshots(mode=Mode.OFF, reason=WHY),
    "snapshots_local": snapshots(mode=Mode.LOCAL, reason=LOW_MEMORY),
    "no_room": snapshots(step=9, full_folder="/out", needed_bytes=10**9),
    "unwatched": Scene(observation=seen(node(0), bare(1, phase=AgentPhase.READY))),
    "fewer_nodes": Scene(start=(*BEGUN[:3], SMALLER, *BEGUN[3:]), alerted=False),
    "node_excluded": Scene((ev.NodeLeftOut(attempt=1, node="n2", reason=WHY),), settings=SLURM),
    "spares_missing": Scene(
        observation=seen(job=replace(seen().job, nodes=("n0", "n1"))),
        settings={"job": {"executor": "slurm", "spare_nodes": 1}},
    ),
    "job_suspended": Scene(
        (ev.JobSuspended(attempt=1, since_s=0.0),),
        seen(job=QueueReading(state=JobState.HELD, reason="SUSPENDED", job_id="77")),
        SLURM,
    ),
    "job_held": queued(JobState.HELD, "JobHeldAdmin", settings=SLURM),
    "job_queued": queued(JobState.PENDING, "Resources", settings=SLURM, now=NOW + 100_000),
    "slurm_silent": Scene(
        (ev.QueueSilent(reason="Unable to contact slurm controller", silent_s=5.0),),
        seen(
            job=QueueReading(state=JobState.UNKNOWN, reason="Unable to contact slurm controller", age_s=990.0)
        ),
        SLURM,
    ),
    "submission": Scene(
        (REFUSED,) * 3,
        Observation(attempt=1, generation=0, job=QueueReading(state=JobState.GONE)),
        SLURM,
        BEGUN[:2],
    ),
    "integrity": Scene((ev.Finding(**AT, step=9, result="mismatch", reason=WHY, nodes=("n1",)),)),
    "replica_behind": Scene(
        observation=seen(copies={Kind.MIRROR: BEHIND}),
        settings={"metadata": {"labels": {"ciuic.io/checkpoint-path": "s3://bucket/x"}}},
    ),
    "no_resume_method": Scene(
        (ev.ResumeMethodFound(method="none", reason=WHY),),
        settings={"checkpoint": {"without_resume": "stop"}},
    ),
    "unprotected": resuming(unprotected=CheckpointNote(path="/out/last.pt", reason="No space left")),
    "split_save": resuming(split=CheckpointNote(path="/out/step-9")),
}
