"""An error in ciuic's own code, on one rank, leaves the training as it is without ciuic."""

import json
import sys

import pytest

from ciuic.states import ExitCode
from tests.ciuic_hook.resume.test_snapshots import ROOT, TORCHRUN, slow, unsupervised
from tests.gpu.device import DEVICE

pytestmark = [pytest.mark.train, pytest.mark.timeout(1800)]
PROGRAM = ROOT / "tests/programs/failing_hook.py"


@pytest.mark.parametrize(
    "words",
    [
        "loop every-23",
        *(
            pytest.param(words, marks=slow)
            for words in (
                "loop",
                "loop zero2 every-7",
                "loop zero3 every-5",
                "trainer every-3",
                "lightning every-3",
            )
        ),
    ],
)
def test_an_error_on_one_rank_in_any_function_of_a_snapshot_a_vote_or_a_check(make_starts, tmp_path, words):
    assert_unchanged(make_starts, tmp_path, words)


@slow
@pytest.mark.skipif(DEVICE.count < 2, reason="needs two GPUs")
@pytest.mark.parametrize("words", ["loop cuda every-7", "trainer cuda fsdp every-7"])
def test_an_error_on_one_gpu(make_starts, tmp_path, words):
    assert_unchanged(make_starts, tmp_path, words, **DEVICE.environment)


def assert_unchanged(make_starts, tmp_path, words, **variables):
    starts = make_starts(snapshots=True, memory_interval_steps=2)
    command = (sys.executable, *TORCHRUN, PROGRAM, *words.split())
    code, log = starts.execute(*command, failures=True, **variables)
    assert code == 0
    assert "Traceback" not in log
    results = json.loads((starts.work / "results.json").read_text())
    _, control = json.loads((unsupervised(tmp_path, command, **variables) / "results.json").read_text())[
        "calm"
    ]
    assert {case: digests for case, (_, digests) in results.items() if digests != control} == {}
    missed = [case for case, (raised, _) in results.items() if not raised]
    assert len(missed) < len(results) / 4, missed


AVERAGING = """
import os, signal, sys, torch, ciuic_progress
from ciuic_hook.resume.checking import Checker
if stage := os.environ.get("STAGE"):
    setattr(Checker, stage, lambda *_: 1 / 0)
torch.manual_seed(0)
model, average = torch.nn.Linear(4, 1), torch.zeros(1, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = ciuic_progress.keep(model=model, optimizer=optimizer, folder="out", save_steps=2)
for step in state.steps(6):
    if os.environ.get("DIE") == str(step):
        os.kill(os.getpid(), signal.SIGKILL)
    model(torch.randn(2, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    average.lerp_(model.weight.detach(), 0.5)
open("average", "w").write(repr(average.tolist()))
"""


@pytest.mark.parametrize(("stage", "stops"), [("begin", True), pytest.param("conclude", False, marks=slow)])
def test_a_check_that_fails_before_it_has_restored_the_state_stops_the_resume(
    make_starts, tmp_path, stage, stops
):
    starts, command = make_starts(), (sys.executable, tmp_path / "averaging.py")
    command[1].write_text(AVERAGING)
    assert starts.execute(*command, DIE="3")[0]
    code, log = starts.execute(*command, failures=True, STAGE=stage)
    assert (code, "another training (main.average)" in log) == (
        (ExitCode.REFUSED, True) if stops else (0, False)
    )
    if stops:
        assert starts.execute(*command)[0] == 0
    assert (starts.work / "average").read_text() == (unsupervised(tmp_path, command) / "average").read_text()
