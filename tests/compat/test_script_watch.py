"""The released attributes of `ScriptWatch` can be read and assigned."""

import subprocess
import sys
from unittest.mock import Mock

import pytest
from slurm.agent.ranks.watch import ScriptWatch

from contract.states import ExitCode
from slurm.agent._custom.ranks.causes import UNSAVED
from tests.supervisor.core.world import small_config

pytestmark = pytest.mark.quick


@pytest.fixture
def watch(tmp_path):
    launch = Mock(pages=tmp_path, node="n0", go=Mock(members=("n0",)))
    watch = ScriptWatch(Mock(alive=[]), Mock(), small_config(), launch, None, 0.0)
    watch.launched = True
    return watch


@pytest.mark.parametrize(
    "name", ["failed", "must_end", "killed", "saving", "script_saves", "saved", "cut_off"]
)
def test_a_flag_is_part_of_the_state(watch, name):
    assert getattr(watch, name) is False
    for value in (True, False):
        setattr(watch, name, value)
        assert (getattr(watch, name), getattr(watch.state, name)) == (value, value)


@pytest.mark.parametrize("code", [ExitCode.FINISHED, ExitCode.SAVED, UNSAVED])
def test_an_assigned_outcome_outranks_a_failure(watch, code):
    watch.failed, watch.outcome = True, None
    assert watch.outlook.codes == (ExitCode.FAILED,)
    watch.outcome, watch.failed = code, True
    assert watch.outcome == code
    assert watch.outlook.codes == (ExitCode.SAVED if code else ExitCode.FINISHED,)
    watch.outcome = None
    assert watch.outcome is None


def test_the_save_requests_records_are_shared(watch):
    watch.signalled[1] = 2.0
    watch.deaf |= {3}
    watch.exit_saved = {4}
    watch.blink(5.0)
    assert vars(watch.signals) == {"signalled": {1: 5.0}, "deaf": {3}, "exit_saved": {4}}
    assert watch.signalled == {1: 5.0}


@pytest.mark.parametrize("first", ["slurm.agent.ranks", "slurm.compat._script_watch"])
def test_the_attributes_exist_in_any_order_of_imports(first):
    script = f"import {first}; from slurm.agent.ranks import watch; watch.ScriptWatch.failed"
    subprocess.run([sys.executable, "-P", "-c", script], check=True)
