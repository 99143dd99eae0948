"""Flight recorders prove a deadlock only where no rank could still arrive."""

import pytest

from ciuic.formats.protocol.evidence import Collective, Frame, NodeEvidence, Thread, WorkerEvidence
from ciuic.supervisor.core.detect.deadlock import mismatch, waiting_ranks


def call(seq: int, name: str = "all_reduce", group: str = "0:a", **changes) -> Collective:
    known = {"ranks": (), "sizes": "4→4", "done": False, "at": 100.0}
    return Collective(group=group, seq=seq, name=name, **known | changes)


def node(*ranks: tuple, at: float = 110.0) -> NodeEvidence:
    """Each rank as the function of its main thread, and its calls."""
    workers = tuple(
        WorkerEvidence(
            rank=rank,
            pid=1,
            os_state="S",
            threads=(Thread(name="main", frames=(Frame(name=function, file="/site-packages/x.py"),)),),
            collectives=tuple(calls),
        )
        for rank, (function, *calls) in enumerate(ranks)
    )
    return NodeEvidence(node="n", attempt=1, generation=1, why="", workers=workers, at=at)


DONE_A, DONE_B = call(4, done=True), call(2, group="1:b", done=True)
IN_A, IN_B = ("all_reduce", DONE_A, DONE_B, call(5)), ("all_reduce", DONE_A, DONE_B, call(3, group="1:b"))
LATE = ("evaluate", DONE_A, DONE_B)


def broadcasting(*members):
    return "broadcast", DONE_A, DONE_B, call(3, "broadcast", "1:b", ranks=members)


def in_a(*members):
    return "all_reduce", DONE_A, call(2, group="1:b", done=True, ranks=members), call(5)


@pytest.mark.parametrize(
    "ranks",
    [
        pytest.param((IN_A, ("barrier", call(5, "barrier"))), id="different calls"),
        pytest.param((IN_A, ("item", call(5, sizes="8→8")), LATE), id="different sizes"),
        pytest.param((IN_A, IN_B), id="each waits for the other"),
        pytest.param((IN_A, IN_B, LATE), id="the late rank cannot free them"),
        pytest.param((in_a(0, 1), broadcasting(0, 1), LATE), id="a broadcast whose members are all blocked"),
    ],
)
def test_proof(ranks: tuple) -> None:
    found = mismatch([node(*ranks)])
    assert "all_reduce 4→4 #5 (a)" in found
    assert "rank 1 in" in found


@pytest.mark.parametrize(
    "ranks",
    [
        pytest.param((IN_A,), id="one rank"),
        pytest.param((IN_A, LATE), id="late"),
        pytest.param((IN_A, ("compile",)), id="late, without a recorder"),
        pytest.param((IN_A, IN_A), id="a slow network"),
        pytest.param((IN_A, ("evaluate", *IN_B[1:])), id="late, with a background save that waits"),
        pytest.param(
            (IN_A, ("all_reduce", DONE_A, call(1, group="2:c")), ("evaluate",)), id="a chain to a late rank"
        ),
        pytest.param(
            (IN_A, ("evaluate", call(5, "barrier", done=True))), id="a destroyed group of that name"
        ),
        pytest.param(
            (IN_A, ("broadcast", DONE_A, DONE_B, call(3, "broadcast", "1:b")), LATE), id="a late root"
        ),
        pytest.param((in_a(0, 1, 2), broadcasting(0, 1, 2), LATE), id="a late root among known members"),
        pytest.param(
            (("item", call(5, "coalesced")), ("item", call(5, "_broadcast_oop")), LATE), id="a coalesced call"
        ),
        pytest.param((("item", call(5), call(5, sizes="8→8")), ("item", call(5))), id="fewer parts kept"),
        pytest.param([("all_to_all", call(5, "all_to_all", sizes=size)) for size in "12"], id="uneven parts"),
        pytest.param(
            [
                ("barrier", call(5, name, ranks=(rank, rank + 2)))
                for rank, name in enumerate(("barrier", "all_reduce"))
            ],
            id="disjoint groups of one name",
        ),
    ],
)
def test_no_proof(ranks) -> None:
    assert mismatch([node(*ranks)]) == ""


def test_a_rank_waits_only_if_it_has_stopped_issuing_collectives() -> None:
    computing = ("forward", call(5), call(6, at=109.5))
    assert waiting_ranks([node(IN_A, LATE, computing)]) == (0,)
    assert waiting_ranks([node(IN_A, at=0.0)]) == (), "an agent of an earlier release"
