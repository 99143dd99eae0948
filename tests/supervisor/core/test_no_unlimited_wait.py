"""No wait is unlimited: whatever state a job freezes in, somebody is told, and it is not shown as training."""

from dataclasses import dataclass, replace
from itertools import combinations_with_replacement, product

import pytest

from ciuic.config import RunConfig
from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.requests import RequestKind
from ciuic.states import AgentPhase, JobState, Phase, Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import NodeSeen, QueueReading
from ciuic.supervisor.core.policy import suspensions
from tests.matrix import cases
from tests.supervisor.core import make
from tests.supervisor.core.world import World

DAY = 86_400.0
PEER = {"exception_type": "RuntimeError", "exception_text": "Connection closed by peer [10.0.0.1]:4242"}
CODES = {"killed": -9, "terminated": -15, "lost its peer": 1, "finished": 0, "saved": 75}
RANKS = ("none", "idle", "stopped", *CODES)
AGENTS = ("reports", "frozen", "dead", "left")
NODES = [("absent", "none"), *product(AGENTS, RANKS)]
JOBS = (JobState.RUNNING, JobState.ENDING, JobState.UNKNOWN, JobState.GONE, JobState.PENDING, JobState.HELD)
SUSPENDED = QueueReading(state=JobState.HELD, job_id="77", reason="SUSPENDED")
PLACES = [
    ("local", JobState.RUNNING),
    *product(["platform"], (JobState.RUNNING, JobState.PENDING)),
    *product(["slurm"], (*JOBS, "suspended")),
]
PROGRAMS = {
    "trainer": {},
    "script": {"command": ["python", "train.py"]},
    "launcher": {"command": ["torchrun", "train.py"]},
}


@dataclass
class Frozen(World):
    """Only clocks move, and the heartbeats of agents that report. No order has any effect."""

    nodes: tuple = ()
    job_state: JobState = JobState.RUNNING
    age_s: float = 0.0

    def observe(self):
        exits = [
            make.exit_of(number, CODES[rank], **(PEER if rank == "lost its peer" else {}))
            for number, (_, rank) in enumerate(self.nodes)
            if rank in CODES
        ]
        unanswered_s = self.age_s if self.job_state is JobState.UNKNOWN else 1.0
        return make.seen(
            *(self._node(number, *state) for number, state in enumerate(self.nodes)),
            job=SUSPENDED
            if self.job_state == "suspended"
            else QueueReading(state=self.job_state, job_id="77", age_s=unanswered_s),
            control=self.control,
            attempt=self.control.attempt,
            generation=self.control.generation,
            exits=tuple(exits) if self.control.at == (1, 1) else (),
            requests=tuple(self.requests.values()),
            watched_s=self.age_s,
            running_s=self.age_s,
        )

    def _node(self, number, agent, rank):
        if agent == "absent":
            return NodeSeen(node=f"n{number}", beat=None, silent_s=self.age_s)
        job, reports = self.config.job, agent == "reports"
        age_s = self.age_s if reports else 0.2
        worker = make.worker(
            number,
            idle_s=age_s,
            phase=Phase.FORWARD,
            source=Source.FRAMEWORK if job.command else Source.PROGRAM,
            **({"exit_code": CODES[rank], "exit_age_s": age_s} if rank in CODES else {}),
            **({"os_state": "T", "stopped_s": age_s} if rank == "stopped" else {}),
        )
        seen = make.node(
            number,
            silent_s=0.4 if reports else self.age_s,
            alive=agent in {"reports", "frozen"} if job.executor == "local" else None,
            launched=job.launch_mode != "rank",
            output_idle_s=age_s if job.command else None,
            workers=() if rank == "none" else (worker,),
        )
        left = {"done_code": {"finished": 0, "saved": 75}.get(rank, 143), "phase": AgentPhase.LEAVING}
        return replace(seen, beat=replace(seen.beat, **left)) if agent == "left" else seen


def reports_wait(alert):
    """The alert of a failure does not count, since it announces a restart."""
    return alert.severity != "info" and not alert.key.startswith("failure:")


def outcome(config, asked, job_state, nodes):
    """Empty if all is well."""
    world = Frozen(config=config, job_state=job_state, nodes=nodes, control=make.control())
    world.history = make.history()
    if asked:
        world.ask(RequestKind(asked))
    for _ in range(8):
        world.age_s += DAY
        world.now += DAY
        observation, verdict = world.poll()
        for event in suspensions.new_events(world.history, observation, world.now):
            world.append(event)
        if verdict.kind in {VerdictKind.HEALTHY, VerdictKind.STARTING} and world.age_s == DAY:
            return f"{verdict.kind}: {verdict.reason}"
        world.tick()
        alerts = [item.body for item in world.journal if isinstance(item.body, ev.AlertQueued)]
        if world.history.state.final or world.jobs or any(map(reports_wait, alerts)):
            return ""
    return f"no alert; {verdict.kind}: {verdict.reason}"


def config_of(executor, program):
    job = {"executor": executor, "nodes": 2, "ranks_per_node": 1, **PROGRAMS[program]}
    return RunConfig.model_validate({"run": {"name": "r", "steps": 100}, "job": job})


@pytest.mark.parametrize("asked", cases(["", "pause", "cancel"], default=["", "pause"]))
@pytest.mark.parametrize("program", cases(PROGRAMS, default=["launcher"]))
@pytest.mark.parametrize(
    ("executor", "job_state"), cases(PLACES, default=[PLACES[0], ("slurm", JobState.ENDING)])
)
def test_every_frozen_state_ends_in_a_new_job_or_an_alert(executor, job_state, program, asked):
    config, pairs = config_of(executor, program), combinations_with_replacement(NODES, 2)
    waits = [f"{nodes}: {found}" for nodes in pairs if (found := outcome(config, asked, job_state, nodes))]
    assert not waits, "\n".join(waits[:20])


@pytest.mark.parametrize(
    ("other", "silent_s", "expected"),
    [
        ({}, DAY, VerdictKind.HEALTHY),
        ({"idle_s": 200.0}, 200.0, VerdictKind.UNKNOWN),
        ({"exit_code": 1, "exit_age_s": 20.0}, 20.0, VerdictKind.HEALTHY),
        ({"exit_code": 1, "exit_age_s": 20.0}, 200.0, VerdictKind.NODE_LOST),
    ],
)
def test_a_frozen_agent_is_given_up_only_after_a_rank_has_failed(other, silent_s, expected):
    nodes = make.node(0, make.worker(0, **other), alive=True), make.node(1, silent_s=silent_s, alive=True)
    seen = make.seen(*nodes, exits=(make.exit_of(0, 1, **PEER),) if "exit_code" in other else ())
    assert judge(seen, make.history(), config_of("local", "trainer"), make.NOW).kind is expected


@pytest.mark.parametrize(("executor", "alive"), [("local", True), ("slurm", None)])
@pytest.mark.parametrize(
    ("silent_s", "seen_s", "expected"),
    [(300.0, 0.0, VerdictKind.UNKNOWN), (0.0, 0.2, VerdictKind.CRASHED), (306.0, 6.0, VerdictKind.CRASHED)],
)
def test_an_exit_record_after_silence_waits_briefly_for_the_heartbeat(
    executor, alive, silent_s, seen_s, expected
):
    nodes = (make.node(number, silent_s=silent_s, alive=alive) for number in (0, 1))
    seen = make.seen(*nodes, exits=(replace(make.exit_of(0, -9), unnoticed_s=290.0),), exits_seen_s=seen_s)
    found = judge(seen, make.history(), config_of(executor, "trainer"), make.NOW)
    assert found.kind is expected
    assert found.detected_s == (290.0 if found.failed else silent_s)


def test_a_job_in_the_queue_is_reported_once_after_a_day():
    world = Frozen(job_state=JobState.PENDING, nodes=(NODES[0],), control=make.control())
    world.history, counts = make.history(), []
    for days in (0.9, 1.1, 3):
        world.now = make.NOW + days * DAY
        world.tick()
        counts.append(sum(getattr(item.body, "key", "") == "queued:1" for item in world.journal))
    assert counts == [0, 1, 1]
