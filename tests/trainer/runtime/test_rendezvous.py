"""Ranks that do not find each other: whoever is to blame is named, within the limit, and every process ends."""

import json
import socket
from datetime import timedelta
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciuic.states import Cause
from ciuic.supervisor.core.detect.causes import End, explain
from ciuic.trainer.runtime import rendezvous
from ciuic.trainer.runtime.worker import worker_from_environment
from tests.forks import Forks, Run
from tests.ports import free_port

PATIENCE_S = 3.0


@pytest.fixture(scope="module")
def forks():
    with Forks(Path(__file__).with_name("rendezvous_rank.py")) as server:
        yield server


@pytest.fixture
def start(forks):
    """Starts a rank; one that never gives up is killed and fails the test."""
    numbers = count()

    def begin(folder: Path, rank: int, world: int, port: int, address: str = "127.0.0.1") -> tuple[Run, Path]:
        environment = {
            "RANK": str(rank),
            "WORLD_SIZE": str(world),
            "LOCAL_RANK": "0",
            "MASTER_ADDR": address,
            "MASTER_PORT": str(port),
            "CIUIC_RUN_DIR": str(folder),
            "CIUIC_NODE": f"n{rank + 1}",
        }
        result = folder / f"result-{next(numbers)}.json"
        return forks.start(str(PATIENCE_S), str(result), environment=environment, timeout=40), result

    return begin


def outcome(rank: tuple[Run, Path]) -> tuple[str, str]:
    process, result = rank
    assert process.wait() == 0, process.forks.errors()
    kind, text = json.loads(result.read_text())
    return kind, text


def explained(kind: str, text: str):
    end = End(
        rank=0,
        node="n1",
        code=1,
        step=0,
        phase="start",
        recorded=True,
        exception_type=kind,
        exception_text=text,
    )
    return explain(end)


def test_all_meet(start, tmp_path):
    port = free_port()
    ranks = [start(tmp_path, rank, 2, port) for rank in range(2)]
    assert [outcome(rank) for rank in ranks] == [("met", ""), ("met", "")]


def test_torch_connects_only_once_rank_0_listens(monkeypatch, tmp_path):
    """A refused connection would put torch to sleep."""

    def connect(*_):
        raise InterruptedError(held.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))

    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        master = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(held.getsockname()[1])}
        worker = worker_from_environment({"RANK": "1", "WORLD_SIZE": "2", **master}, tmp_path)
        clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: held.listen())
        monkeypatch.setattr(rendezvous, "time", clock)
        monkeypatch.setattr(rendezvous, "_connect", connect)
        with pytest.raises(InterruptedError) as listening:
            rendezvous.meet(worker, patience_s=60, timeout=timedelta(seconds=60))
    assert listening.value.args == (1,)


def test_a_missing_rank_is_named(start, tmp_path):
    port = free_port()
    ranks = [start(tmp_path, rank, 3, port) for rank in (0, 2)]
    kind, text = outcome(ranks[0])
    assert kind == "RendezvousError"
    assert "rank 1 did not come" in text
    assert "2 of 3 are there" in text
    assert explained(kind, text).cause is Cause.RENDEZVOUS
    assert explained(kind, text).accused == (1,)
    victim = outcome(ranks[1])
    assert victim[0] != "met"
    assert explained(*victim).victim, victim


def test_a_rank_that_is_there_twice_is_named(start, tmp_path):
    port = free_port()
    ranks = [start(tmp_path, rank, 3, port) for rank in (0, 1, 1)]
    found = [outcome(rank) for rank in ranks]
    said = [text for kind, text in found if kind == "RendezvousError" and "more than once" in text]
    assert said, found
    assert said[0].count("pid") == 2
    assert explained("RendezvousError", said[0]).accused == (1,)
    assert not [kind for kind, _ in found if kind == "met"]


def test_a_twin_that_has_not_yet_given_its_name_is_waited_for():
    import torch.distributed as dist

    store = dist.HashStore()
    store.set("ciuic/who/1/2", "n2, pid 2")

    def wait(keys, timeout):
        store.set("ciuic/who/1/1", "n2, pid 1")
        store.wait(keys, timeout)

    slow = SimpleNamespace(check=store.check, get=store.get, wait=wait)
    assert str(rendezvous._twice(slow, 1)).count("pid") == 2


def test_an_unreachable_master_is_named_by_whoever_cannot_reach_it(start, tmp_path):
    kind, text = outcome(start(tmp_path, 1, 2, free_port()))
    assert kind == "RendezvousError"
    assert "rank 1 cannot reach rank 0 at 127.0.0.1" in text
    assert explained(kind, text).cause is Cause.RENDEZVOUS


def test_a_port_that_is_taken_is_said(start, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        kind, text = outcome(start(tmp_path, 0, 2, taken.getsockname()[1]))
    assert kind == "RendezvousError"
    assert explained(kind, text).cause is Cause.PORT, text
