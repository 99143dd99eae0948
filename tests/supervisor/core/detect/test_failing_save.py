"""From the hook's entry to the warning that a save will fail, and to its withdrawal."""

from dataclasses import replace

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.journal import events as ev
from ciuic.formats.layout import RunDir
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.messages import localize
from ciuic.states import RunState
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.policy.warnings import new_events
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry
from tests.ciuic_hook.resume.test_policy import config, running
from tests.supervisor.core.make import NOW, history


class Run:
    def __init__(self, path):
        self.directory, self.journal = RunDir(path=path), []

    def after(self, kind, generation=1, **facts):
        Ledger(self.directory).add(LedgerEntry(kind, 1, generation, training="a", **facts))
        reader = SavesReader(self.directory)
        reader.refresh()
        seen = running(generation, facts=reader.facts((1, generation)))
        seen = replace(seen, checkpoint=reader.checkpoint())
        found = list(
            new_events(JudgeInput(observation=seen, history=history(*self.journal), config=config(), now=NOW))
        )
        self.journal += found
        return [item.reason for item in found if item.topic == "save"]


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.mark.parametrize(("step", "en", "zh"), [(80, "at step 80", "第 80 步"), (0, "next save", "下一次")])
def test_it_names_the_error_and_the_step_if_that_is_known(run, step, en, zh):
    (reason,) = run.after(Kind.SAVE_ERROR, step=step, reason="ValueError: no\n  sampling")
    assert (en in reason, zh in localize(reason, "zh")) == (True, True)
    assert reason.endswith("ValueError: no sampling")


@pytest.mark.parametrize("generation", [1, 2])
def test_only_a_later_save_of_the_program_withdraws_it(run, generation):
    assert run.after(Kind.SAVED, step=40) == []
    assert len(run.after(Kind.SAVE_ERROR, step=80, reason="ValueError")) == 1
    assert run.after(Kind.STARTED, generation) == []
    assert run.after(Kind.SAVED, generation, step=79, reason=FLUSHED) == []
    assert run.after(Kind.SAVED, generation, step=80) == [""]


def test_a_resumed_run_is_not_warned_of_its_earlier_script(run):
    run.after(Kind.SAVE_ERROR, step=80, reason="ValueError")
    run.journal += [ev.StateChanged(state=state, reason="") for state in (RunState.FAILED, RunState.PENDING)]
    assert run.after(Kind.FINISHED) == []


def test_the_error_is_masked_before_it_is_shortened(run, monkeypatch):
    monkeypatch.setenv("SERVICE_TOKEN", secret := "correct-horse-battery-staple")
    (reason,) = run.after(Kind.SAVE_ERROR, reason=f"\x1b[31m{'x' * 385} {secret} {'y' * 900}")
    assert reason.endswith(f"raised {'x' * 385} *** {'y' * 10}")
