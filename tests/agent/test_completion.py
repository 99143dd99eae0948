"""What an agent makes of an exit with 0."""

import pytest

from ciuic.agent.runtime.completion import completes
from ciuic.formats.protocol.training import TrainingStatus

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("training", "asked", "reached", "expected"),
    [
        (None, True, 50, True),
        (TrainingStatus(), False, 0, True),
        (TrainingStatus(step=10, total=30), False, 5, True),
        (TrainingStatus(step=10, total=30), True, 0, False),
        (TrainingStatus(step=30, total=30), True, 50, True),
        (TrainingStatus(step=10, out_of_time=True), False, 0, False),
        (TrainingStatus(step=30, total=30, out_of_time=True), False, 0, True),
        (TrainingStatus(step=10, total=30, finished=True), False, 20, True),
        (TrainingStatus(step=10, relative=True), False, 20, True),
        (TrainingStatus(step=10), False, 20, None),
        (TrainingStatus(), True, 20, False),
    ],
)
def test_it_completes_the_run_unless_it_was_asked_for_or_has_lost_steps(training, asked, reached, expected):
    assert completes(training, asked=asked, reached=reached) is expected
