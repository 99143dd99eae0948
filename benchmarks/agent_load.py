"""One agent's NFS requests in a job of any size. benchmarks/hosts.py runs the two roles on two guests.

agent_load.py agent RUN NODES    the agent's own code for heartbeats, orders and peers; prints its requests as JSON
agent_load.py peers RUN NODES    all other nodes: their heartbeats, markers and share of the summaries
"""

import json
import re
import sys
import time
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from ciuic.agent.inbox import Inbox
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, Go, create_go, write_control
from ciuic.formats.protocol.heartbeat import Heartbeat, HeartbeatFile, WorkerHeartbeat, encode, read_beat
from ciuic.formats.protocol.peers import SummaryFiles
from ciuic.states import AgentPhase, ControlPhase
from tests.waiting import wait_for

TRAINING_S = 20
GENERATIONS = {1: "start", 2: "recovery"}


def beat_of(number: int, generation: int, sequence: int) -> Heartbeat:
    workers = tuple(
        WorkerHeartbeat(rank=8 * number + local, local_rank=local, pid=local) for local in range(8)
    )
    beat = Heartbeat(
        node=f"n{number}", attempt=1, generation=generation, sequence=sequence, phase=AgentPhase.READY
    )
    return replace(beat, ready_for=generation, workers=workers)


def peers(run: RunDir, nodes: int) -> None:
    """They follow the agent into each generation."""
    place = run.attempt(1)
    summary, names = SummaryFiles(place), tuple(f"n{number}" for number in range(nodes))
    (place.path / "peers").mkdir(parents=True, exist_ok=True)  # they write summaries without a claim
    for generation in GENERATIONS:
        wait_for(lambda at=generation: (own := read_beat(place.beat("n0"))) and own.generation == at, 600)
        for number in range(1, nodes):
            beat = beat_of(number, generation, generation)
            place.beat(beat.node).write_bytes(encode(beat))
            summary.mark(beat)
        while summary.marked():
            summary.read()
            summary.write(beat)
        go = {"attempt": 1, "generation": generation, "members": names, "master": "n0", "port": 1}
        create_go(run, Go(**go))
        write_control(run, Control(phase=ControlPhase.GO, **go))


def requests() -> int:
    return int(re.findall(r"(?m)^rpc (\d+)", Path("/proc/net/rpc/nfs").read_text())[0])


def agent(run: RunDir, nodes: int) -> dict[str, float]:
    """The requests of a start and of a recovery, those of a second of training, and how long each phase took."""
    news, file = (
        Inbox(run, 1, local=False, tell=print, agents=nodes),
        HeartbeatFile(run.attempt(1).beat("n0")),
    )
    rates, sequence, written_at = {}, 0, 0.0

    def phase(name: str, generation: int, over) -> None:
        nonlocal sequence, written_at
        began, before, waits = time.monotonic(), requests(), name != "training"
        while not over((now := time.monotonic()) - began):
            if now - written_at >= 1 or now - began < 0.01:
                sequence, written_at = sequence + 1, now
                file.write(beat := beat_of(0, generation, sequence))
                news.announce(beat, now)
            news.expect(generation * waits, now)
            news.refresh(now, peers_matter=waits)
            if now - began > 300:
                sys.exit(f"the simulated nodes did not finish the {name}")
            time.sleep(max(0.01, min(0.1, news.wait_s(now))))
        rates[name] = requests() - before if waits else (requests() - before) / TRAINING_S
        rates[f"{name}_s"] = time.monotonic() - began

    for generation, name in GENERATIONS.items():

        def all_ready(_: float, at: int = generation) -> bool:
            ordered = news.control is not None and news.control.generation == at
            return ordered and sum(beat.ready_for == at for beat in news.peers.values()) == nodes

        phase(name, generation, all_ready)
        if generation == 1:
            phase("training", generation, lambda seconds: seconds >= TRAINING_S)
    return rates


if __name__ == "__main__":
    role = {"agent": agent, "peers": peers}[sys.argv[1]]
    print(json.dumps(role(RunDir(path=Path(sys.argv[2])), int(sys.argv[3]))))
