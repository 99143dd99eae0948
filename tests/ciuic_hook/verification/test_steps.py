"""Repeated steps are compared with their first pass."""

import pytest
import torch

from ciuic_hook.shared.verification.result import BATCH, LOSS, RATE
from ciuic_hook.shared.verification.steps import COMPARED, Steps, differences


def train(steps, *, since=11, shift=0, rate=1e-3, factor=1.0, text="a sample"):
    for step in range(11, 20):
        late = step >= since
        generator = torch.Generator().manual_seed(step + shift * late)
        steps.note(step, BATCH, {"ids": torch.randint(999, (4, 300), generator=generator).T, "text": [text]})
        steps.note(step, BATCH, torch.rand(3))  # a further micro-batch
        steps.note(step, RATE, [rate if late else 1e-3])
        steps.note(step, LOSS, torch.tensor(30 / step, requires_grad=True) * (factor if late else 1))


@pytest.fixture
def path(tmp_path):
    steps = Steps(pytest.fail, precise=True)
    steps.record(str(tmp_path / "steps"), 10)
    train(steps)
    return tmp_path / "steps"


def repeat(path, *, precise=True, **changes):
    found = []
    steps = Steps(lambda *finding: found.append(finding[:2]), precise=precise)
    assert steps.expect(str(path))
    train(steps, **changes)
    return found


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({}, []),
        ({"factor": 1 + 1e-5}, []),
        ({"factor": 1.01, "precise": False}, []),
        ({"text": "an id that training ignores"}, []),
        ({"factor": 2, "since": 11 + COMPARED}, []),
        ({"factor": 1.01}, [(11, (LOSS,))]),
        ({"factor": float("nan")}, [(11, (LOSS,))]),
        ({"rate": 1.001e-3, "since": 15}, [(15, (RATE,))]),
        ({"shift": 1, "factor": 1.0001}, [(11, (BATCH,))]),
        ({"shift": 1, "factor": 1.5, "since": 13}, [(13, (BATCH, LOSS))]),
    ],
)
def test_the_first_step_that_differs_is_reported_once(path, changes, found):
    assert repeat(path, **changes) == found


def test_the_file_is_bounded_has_no_sample_and_may_be_torn(path):
    text = path.read_text()
    assert (len(text.splitlines()), "sample" in text) == (3 * COMPARED, False)
    path.write_text(text[:-5])
    assert (repeat(path), repeat(path, rate=1.0)) == ([], [(11, (RATE,))])


def test_a_first_pass_that_was_killed_before_its_loss_proves_no_other_batch(path):
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:4]))
    assert repeat(path, text="an id that training ignores") == []


def test_a_removed_or_unwritable_file_is_no_error(path):
    steps = Steps(pytest.fail, precise=True)
    steps.record(str(path), 10)
    steps.record(str(path / "below"), 10)
    path.unlink()
    train(steps)
    assert not path.exists()
    assert not steps.expect(str(path))


def test_a_first_loss_that_was_not_finite_is_not_compared():
    assert differences({LOSS: [float("nan")]}, {LOSS: [1.0]}, 1e-3) == ()


def test_a_rate_that_stood_still_after_nan_is_no_difference():
    again = {BATCH: [1.0], RATE: [0.1], LOSS: [2.0]}
    assert differences(again | {RATE: [0.2]}, again, 1e-3) == (RATE,)
    assert differences(again | {RATE: [0.2], LOSS: [float("nan")]}, again, 1e-3) == ()
