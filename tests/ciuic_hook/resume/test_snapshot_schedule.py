"""How urgently a snapshot is due."""

import pytest

from ciuic_hook.shared.snapshots.schedule import Boundary, Risks, Urgency, following, urgency
from ciuic_hook.shared.training.retry import Retry

PLAIN, SAVED, PENDING = Boundary.PLAIN, Boundary.SAVED, Boundary.PENDING
SAVE, EVALUATION, END = Boundary.SAVE, Boundary.EVALUATION, Boundary.END


@pytest.mark.parametrize(
    ("boundary", "earlier", "risky", "large", "expected"),
    [
        (PLAIN, None, False, True, Urgency.PACED),
        (PLAIN, PENDING, False, False, Urgency.VOTE),
        (SAVED, None, False, False, Urgency.VOTE),
        (SAVED, PLAIN, False, False, Urgency.VOTE),
        (SAVED, PENDING | SAVE, False, False, Urgency.DEMAND),
        (SAVED, PENDING | SAVE, False, True, Urgency.REPEAT),
        (SAVED | END, PENDING, True, True, Urgency.DEMAND),
        (PENDING | SAVE, None, True, True, Urgency.DEMAND),
        (PENDING | SAVE, None, False, False, Urgency.PACED),
    ],
)
def test_urgency(boundary, earlier, risky, large, expected):
    assert urgency(boundary, earlier, risky=risky, large=large) is expected


def test_the_first_evaluation_the_end_and_saves_until_a_whole_one_are_risks():
    risks = Risks(Retry())

    def found(*boundaries):
        return [risks.follow(7, boundary) for boundary in boundaries]

    assert found(PLAIN, SAVED, PENDING | SAVE, SAVE) == [False, False, True, True]
    risks.saved()
    assert found(SAVE, SAVE | EVALUATION, EVALUATION, END, END) == [False, True, False, True, True]
    risks.saved(lacking=True)
    assert found(SAVE) == [True]


def test_the_steps_around_an_earlier_failure_are_risks():
    risks = Risks(Retry(failed_step=20))
    assert [step for step in range(40) if risks.follow(step, PLAIN)] == [17, 18, 19, 20, 21]


def test_following():
    assert following(save=0, end=False) is PLAIN
    assert following(save=1, evaluation=True, end=None) == SAVE | EVALUATION
