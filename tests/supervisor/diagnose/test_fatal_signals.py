"""A report of a fatal signal is a failure wherever it stands after the last step; a mention of one is not."""

import io
import tomllib
from pathlib import Path

import pytest

from ciuic.supervisor.diagnose.live import diagnose_lines
from ciuic.supervisor.diagnose.run import diagnose

LINES = tomllib.loads((Path(__file__).parent / "fatal_signals.toml").read_text(encoding="utf-8"))
STACK = "    @     0x7f3a2c (unknown)\n" * 30
PLACES = (
    "step 2/10 loss 2.0\n{}\n",
    "step 2/10 loss 2.0\n{}\n" + STACK,
    "step 10/10 loss 2.0\n{}\n",
    "step 10/10 loss 2.0\nTraining completed\n{}\n",
    "step 2/10 loss 2.0\n{}\nJob 7 finished\n",
)


def causes_of(line):
    logs = [place.format(line) for place in PLACES]
    by_command = {diagnose(["-"], io.BytesIO(log.encode())).diagnosis.cause for log in logs}
    return by_command | {diagnose_lines(tuple(log.splitlines())).cause for log in logs}


@pytest.mark.parametrize("line", LINES["reports"])
def test_a_report_is_a_failure(line):
    assert causes_of(line) == {"dataloader" if "in worker" in line or "DataLoader" in line else "signal"}


@pytest.mark.parametrize("line", LINES["mentions"])
def test_a_mention_is_none(line):
    assert causes_of(line) == {"none"}
