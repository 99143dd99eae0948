"""How urgently a snapshot is due."""

import pytest

from ciuic_hook.resume.snapshots.schedule import Boundary, Urgency, following, urgency

PLAIN, SAVED, PENDING = Boundary.PLAIN, Boundary.SAVED, Boundary.PENDING
SAVE, EVALUATION, END = Boundary.SAVE, Boundary.EVALUATION, Boundary.END


@pytest.mark.parametrize(
    ("boundary", "earlier", "risky", "large", "expected"),
    [
        (PLAIN, None, SAVE | EVALUATION | END, True, Urgency.PACED),
        (PLAIN, PENDING, END, False, Urgency.VOTE),
        (SAVED, None, SAVE, False, Urgency.VOTE),
        (SAVED, PLAIN, END, False, Urgency.VOTE),
        (SAVED, PENDING | SAVE, END, False, Urgency.DEMAND),
        (SAVED, PENDING | SAVE, END, True, Urgency.REPEAT),
        (SAVED | END, PENDING, END, True, Urgency.DEMAND),
        (PENDING | SAVE, None, SAVE | END, True, Urgency.DEMAND),
        (PENDING | SAVE, None, EVALUATION | END, False, Urgency.PACED),
        (SAVE | EVALUATION, None, EVALUATION | END, False, Urgency.DEMAND),
        (PENDING | EVALUATION, None, END, False, Urgency.PACED),
    ],
)
def test_urgency(boundary, earlier, risky, large, expected):
    assert urgency(boundary, earlier, risky=risky, large=large) is expected


def test_following():
    assert following(save=0, end=False) is PLAIN
    assert following(save=1, evaluation=True, end=None) == SAVE | EVALUATION
