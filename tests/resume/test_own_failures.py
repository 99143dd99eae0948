"""An error in ciuic's own code, on one rank, leaves the training as it is without ciuic."""

import json
import sys

import pytest

from tests.resume.test_snapshots import ROOT, TORCHRUN, unsupervised

pytestmark = [pytest.mark.train, pytest.mark.timeout(1800)]
PROGRAM = ROOT / "tests/programs/failing_hook.py"


@pytest.mark.parametrize(
    "words",
    [
        "loop every-23",
        *(
            pytest.param(words, marks=pytest.mark.slow)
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
    starts = make_starts(snapshots=True, memory_interval_steps=2)
    command = (sys.executable, *TORCHRUN, PROGRAM, *words.split())
    code, log = starts.execute(*command, failures=True)
    assert code == 0
    assert "Traceback" not in log
    results = json.loads((starts.work / "results.json").read_text())
    _, control = json.loads((unsupervised(tmp_path, command) / "results.json").read_text())["calm"]
    assert {case: digests for case, (_, digests) in results.items() if digests != control} == {}
    missed = [case for case, (raised, _) in results.items() if not raised]
    assert len(missed) < len(results) / 4, missed
