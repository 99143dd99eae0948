"""How urgently a snapshot is due."""

import pytest

from ciuic_hook.resume.snapshots.schedule import Boundary, Urgency, urgency

PLAIN, SAVED, WANTED, PENDING = Boundary.PLAIN, Boundary.SAVED, Boundary.WANTED, Boundary.PENDING


@pytest.mark.parametrize(
    ("boundary", "earlier", "facts", "expected"),
    [
        (PLAIN, None, "large complete", Urgency.PACED),
        (PLAIN, PLAIN, "", Urgency.VOTE),
        (PLAIN, PENDING, "", Urgency.VOTE),
        (SAVED, None, "", Urgency.VOTE),
        (SAVED, PLAIN, "", Urgency.VOTE),
        (SAVED, PENDING, "", Urgency.ALWAYS),
        (SAVED, PENDING, "large", Urgency.REPEAT),
        (SAVED, PENDING, "large near_failure", Urgency.ALWAYS),
        (SAVED | WANTED, PENDING, "large", Urgency.ALWAYS),
        (SAVED | WANTED, None, "", Urgency.DEMAND),
        (PENDING, None, "complete", Urgency.DEMAND),
        (WANTED, None, "large", Urgency.DEMAND),
        (WANTED, None, "large complete", Urgency.ALWAYS),
        (PLAIN, None, "near_failure", Urgency.ALWAYS),
    ],
)
def test_urgency(boundary, earlier, facts, expected):
    flags = {name: name in facts.split() for name in ("near_failure", "large", "complete")}
    assert urgency(boundary, earlier, **flags) is expected
