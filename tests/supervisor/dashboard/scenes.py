"""Runs for the page: a view of many nodes without one, a page over them, and a browser's requests without a browser."""

import http.client
import time
from collections.abc import Mapping
from contextlib import contextmanager

from ciuic.config import RunConfig
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import Root
from ciuic.formats.protocol.control import Control
from ciuic.formats.protocol.heartbeat import Heartbeat, WorkerHeartbeat
from ciuic.formats.protocol.speed import Details
from ciuic.states import AgentPhase, ControlPhase, JobState, Phase
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.observation import NodeSeen, Observation, QueueReading
from ciuic.supervisor.dashboard.auth import Authenticator, Place
from ciuic.supervisor.dashboard.publisher import DashboardPublisher
from ciuic.supervisor.dashboard.server import Server
from ciuic.supervisor.view.last_poll import PollResult, RunSeen
from tests.ports import free_port
from tests.supervisor.runs import config_of

TOKEN = "0123456789abcdef0123456789abcdef"
PATIENCE = 60_000  # ms; a condition is waited for, and the machine may be busy
_BARS = """rows => rows.map(row => [row.firstChild.innerText.trim(), Object.fromEntries(
  [...row.lastChild.children].filter(part => part.offsetWidth)
    .map(part => [part.className.slice(3), part.offsetWidth / row.lastChild.offsetWidth]))])"""


def history_of(run: str, nodes: int, *more: ev.Body, at: float) -> History:
    members = tuple(f"n{number}" for number in range(nodes))
    bodies = (
        ev.RunCreated(run=run, config_digest="", version="0", target_steps=10_000, target_tokens=0),
        ev.AttemptIntended(attempt=1, tag="t", reason="the first attempt"),
        ev.AttemptSubmitted(attempt=1, job_id="77"),
        ev.GenerationWent(attempt=1, generation=1, members=members, master="n0", port=4000),
        ev.GenerationResumed(attempt=1, generation=1, step=0),
        ev.StateChanged(state="running", reason="all train"),
        *more,
    )
    return fold(ev.Event(seq=n, time=at, epoch=1, body=body) for n, body in enumerate(bodies, 1))


def look_at(
    run: str, *, nodes: int = 2, size: int = 8, step: int = 100, odd: dict[int, dict] | None = None, **history
) -> RunSeen:
    """A run that trains; `odd`: rank → what is different with it."""
    now = time.time()
    config: RunConfig = config_of(job={"nodes": nodes, "ranks_per_node": size, "command": ["true"]})
    told = history.get("history") or history_of(run, nodes, at=now - 600)
    seen = tuple(_node(number, size, step, odd or {}) for number in range(nodes))
    observation = Observation(
        attempt=1,
        generation=1,
        job=QueueReading(state=JobState.RUNNING, job_id="77"),
        claim_job="77",
        control=Control(attempt=1, generation=1, phase=ControlPhase.PREPARE),
        members=tuple(item.node for item in seen),
        nodes=seen,
        resume_step=0,
        usual={"forward": 0.5},
        watched_s=600.0,
        running_s=600.0,
    )
    verdict = judge(observation, told, config, now)
    shown = PollResult(at=now, observation=observation, verdict=verdict, actions=(), config=config)
    return RunSeen(run=run, history=told, shown=shown)


def timed(count: int, slow: Mapping[int, float], *, noise: float = 0.0) -> dict[int, dict]:
    """An `odd` for steps of 200 ms, with 10 ms for data. `slow`: rank → its seconds for data."""
    details = Details(step_s=0.2 + noise, timed=30, samples=4, tokens=128, loader=1, calls=1).packed()
    work = {"forward": 0.03 + noise, "backward": 0.06}
    return {
        rank: {"details": details, "spent": {"data": slow.get(rank, 0.01), **work}} for rank in range(count)
    }


def bars(view) -> dict[str, dict[str, float]]:
    """The speed panel as it is drawn: a row's title → phase → its share of the bar's width."""
    return dict(view.locator("#speed li").evaluate_all(_BARS))


def _node(number: int, size: int, step: int, odd: dict[int, dict]) -> NodeSeen:
    workers = tuple(
        WorkerHeartbeat(
            **{
                "rank": rank,
                "local_rank": rank % size,
                "pid": 1000 + rank,
                "step": step,
                "phase": Phase.FORWARD,
                "idle_s": 0.2,
                **odd.get(rank, {}),
            }
        )
        for rank in range(number * size, (number + 1) * size)
    )
    beat = Heartbeat(
        node=f"n{number}", attempt=1, generation=1, sequence=9, phase=AgentPhase.RUNNING, workers=workers
    )
    return NodeSeen(node=f"n{number}", beat=beat, silent_s=0.4)


@contextmanager
def page_of(root: Root, runs, *, host: str = "127.0.0.1", port: int = 0):
    """A page over what `runs()` gives, and its port; as after a round of the supervisor."""
    said = []
    place = Place(host=host, port=port or free_port(), token=TOKEN)
    page = Server(place, DashboardPublisher(root, runs, said.append))
    page.publisher.ticked()
    try:
        yield page.publisher, place.port
    finally:
        page.close()
        assert not said, said


def cookie(port: int) -> str:
    """Of a browser that has opened the link."""
    return Authenticator(Place(host="", port=port, token=TOKEN)).cookie_for(TOKEN).partition(";")[0]


def ask(port: int, path: str, method: str = "GET", **headers: str):
    """(status, headers, body) as it comes, no redirect followed. With the cookie, unless another is given."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request(method, path, headers={"Cookie": cookie(port), **headers})
        answer = connection.getresponse()
        return answer.status, dict(answer.getheaders()), answer.read()
    finally:
        connection.close()
