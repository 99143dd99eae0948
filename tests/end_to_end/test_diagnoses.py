"""What people are told of real exceptions of torch and pydantic in a program of their own."""

import sys

import pytest

from ciuic.formats.journal import events as ev
from tests.waiting import wait_for

FROZEN_WEIGHTS_MISSING = """
import torch
torch.nn.Sequential(*(torch.nn.Linear(1, 1) for _ in range(2000))).load_state_dict({})
"""
INVALID_FIELD = """
import pydantic
pydantic.create_model("ZeroConfig", stage=(int, 0))(stage="two")
"""


@pytest.mark.parametrize(
    ("program", "words"),
    [
        (FROZEN_WEIGHTS_MISSING, ["checkpoint does not fit", "Missing key(s)", "frozen weights"]),
        pytest.param(INVALID_FIELD, ["stage: Input should be a valid integer"], marks=pytest.mark.slow),
    ],
    ids=["misfit", "pydantic"],
)
def test_alert_status_and_explain_name_the_fault(harness, program, words):
    (harness.project / "train.py").write_text(program)
    run = harness.run(
        sys.executable, "train.py", settings=["checkpoint.resume=self", "alerts.full_text=true"]
    )
    harness.supervise()
    run.wait_for_end("failed")
    wait_for(lambda: run.history().newest.ended, what="the end of the job")
    told = [harness.ciuic(command, run.id).stdout for command in ("status", "explain")]
    told.append(run.events(ev.AlertQueued)[-1].text["en"])
    for text in (" ".join(text.split()) for text in told):
        assert [word for word in words if word not in text] == []
        assert [word for word in ("--verify", "I/O", "storage", "For further") if word in text] == []
