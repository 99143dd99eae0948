"""Whether a resume continues, for every combination of findings."""

from itertools import combinations, product

import pytest

from ciuic_hook.shared.verification.result import (
    BATCH,
    LOSS,
    RATE,
    Check,
    Outcome,
    decide,
    losses,
    reported,
)


def subsets(*names):
    return [item for count in range(len(names) + 1) for item in combinations(names, count)]


def test_every_combination():
    seen = set()
    for lost, unchecked, differs, accepted, elsewhere in product(
        subsets("a", "b"),
        subsets("c"),
        subsets(BATCH, RATE, LOSS),
        subsets("a", "b", "c", BATCH, RATE, LOSS),
        subsets("a", "b", "c"),
    ):
        check = Check(3, ("restored",), ("changed",), lost, unchecked, 4, differs)
        outcome = (decision := decide(check, accepted, elsewhere)).outcome
        refused = {*lost, *({*differs} - {LOSS} or differs)} - {*accepted}
        seen.add(outcome)
        assert (outcome is Outcome.VERIFIED) == (not lost and not unchecked and not differs)
        assert (outcome is Outcome.STOP) == bool(refused - {*elsewhere})
        if outcome is Outcome.UNCHECKED:
            assert (lost, differs, decision.names) == ((), (), unchecked)
        if outcome is Outcome.ACCEPTED:
            assert (bool(lost or differs), refused) == (True, set())
        if outcome is Outcome.OTHER_CANDIDATE:
            assert set() < {*decision.names} <= {*elsewhere} - {*accepted}
        if (told := reported(check, decision)).stops:  # what the user is told to accept is enough
            assert decide(check, [*accepted, *losses(told.lost, told.differs)]).outcome is Outcome.ACCEPTED
        assert told.stops == (outcome is Outcome.STOP)
    assert seen == set(Outcome)


@pytest.mark.parametrize(
    ("objects", "attributes", "told"), [(1, 2, ("o0.a0", "o0.a1")), (2, 5, ("o0.*", "o1.*")), (9, 1, ("*",))]
)
def test_many_names_become_patterns_that_cover_them(objects, attributes, told):
    check = Check(3, lost=tuple(f"o{o}.a{a}" for o in range(objects) for a in range(attributes)))
    assert reported(check, decide(check)).lost == told
    assert decide(check, told).outcome is Outcome.ACCEPTED


def test_a_name_is_no_pattern():
    assert (
        decide(Check(3, lost=("data position", "model.ema2")), ["data", "model.ema"]).outcome is Outcome.STOP
    )
