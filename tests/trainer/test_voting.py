"""The cross-check's vote, over all small cases."""

from itertools import product

import pytest

from ciuic.formats.protocol.integrity import Kind, Report
from ciuic.trainer.integrity.voting import trace, vote

PASSES = list(product(range(3), repeat=2))


@pytest.mark.parametrize("size", [2, 3, 4])
def test_no_rank_of_a_healthy_majority_is_named_and_no_difference_passes(size):
    for results in product(PASSES, repeat=size):
        kind, named = vote([""] * size, results)
        assert (kind is None) == (len({value for pair in results for value in pair}) == 1)
        healthy = {rank for rank, pair in enumerate(results) if pair == (0, 0)}
        wrong = tuple(rank for rank, pair in enumerate(results) if 0 not in pair)
        if 2 * len(healthy) > size:
            assert healthy.isdisjoint(named)
            assert not wrong or (kind, named) == (Kind.MISMATCH, wrong)
        assert size > 2 or kind is not Kind.MISMATCH


@pytest.mark.parametrize(
    ("groups", "results", "found"),
    [
        ("aab", [(1, 1), (1, 1), (2, 2)], (None, ())),
        ("ab", [(1, 1), (2, 2)], (Kind.NO_PEERS, ())),
        ("aaa", [(1, 1), (2, 2), (3, 3)], (Kind.IRREPRODUCIBLE, ())),
        ("aaa", [(1, 2), (1, 3), (1, 1)], (Kind.IRREPRODUCIBLE, ())),
        ("aaaa", [(1, 1), (1, 1), (2, 2), (2, 2)], (Kind.NO_MAJORITY, (0, 1, 2, 3))),
        ("aa", [(1, 1), (2, 1)], (Kind.MISMATCH_ONCE, (1,))),
    ],
)
def test_votes(groups, results, found):
    assert vote(groups, results) == found


@pytest.mark.parametrize(
    ("origin", "receivers", "failed", "kind"),
    [
        ([1], [0], [0], Kind.FOLLOWS_DATA),
        ([1], [0], [1], Kind.FOLLOWS_RANK),
        ([1], [0], [], Kind.FOLLOWS_RANK),
        ([1, 2], [0, 1], [1, 2], Kind.FOLLOWS_RANK),
        ([0, 2], [2, 0], [0, 2], Kind.UNTRACED),
    ],
)
def test_tracing(origin, receivers, failed, kind):
    assert trace(origin, receivers, failed) is kind


@pytest.mark.parametrize(("kind", "ranks"), list(product(Kind, [(), (0,), tuple(range(16000, 16064))])))
def test_a_report_survives_in_an_error_message(kind, ranks):
    report = Report(kind, 12, ranks, 8)
    assert Report.find_all(f"positions [1, 2) {report}"[-1100:]) == (report,)
    assert "12" in report.describe("n1")
