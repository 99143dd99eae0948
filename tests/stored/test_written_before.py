"""Upgrade: what earlier versions wrote while their runs were live is read, whole, by this one.

`tests/data/written-before/VERSION` is a run directory as that version left it: a rank was killed, the run recovered,
and its supervisor was killed for the upgrade. Each release adds its own (CONTRIBUTING.md).
"""

import json
import time
from pathlib import Path

import pytest

from ciuic.config import read_resolved
from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.journal.encoding import decode
from ciuic.formats.layout import Root, RunDir
from ciuic.formats.protocol.control import read_control, read_go
from ciuic.formats.protocol.exits import read_exits
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.states import Phase
from ciuic.supervisor.view.load import read
from ciuic.supervisor.view.run_view import view_of
from tests.supervisor.view.stored import stored_run

WRITTEN = Path(__file__).parents[1] / "data" / "written-before"
NO_LONGER_THERE = {"0.1.0.dev1": ("node.transparent_hugepages", "monitor.log_level")}


@pytest.fixture(params=sorted(path.name for path in WRITTEN.iterdir()))
def written(request, tmp_path) -> tuple[str, RunDir]:
    place = WRITTEN / request.param
    first = json.loads((place / "journal.jsonl").read_bytes().splitlines()[0])
    return request.param, stored_run(Root(path=tmp_path), request.param, first["run"])


def test_its_journal_tells_the_same_story(written) -> None:
    _, run = written
    lines = run.journal.read_bytes().splitlines()
    assert None not in [decode(line) for line in lines], "an event that this version does not know"
    now = time.time()
    seen = read(run, now, now, slurm=None)
    history = seen.history
    assert not history.damaged
    assert not history.lost
    assert (history.run, len(history.attempts)) == (run.run_id, 1)
    assert [generation.number for generation in history.attempts[0].generations] == [1, 2]
    assert history.newest_checkpoint is not None
    assert view_of(seen, now, supervised=False).step


def test_its_settings_hold_and_those_that_are_gone_are_named(written) -> None:
    version, run = written
    config = read_resolved(run.config)
    assert config.run.steps == 900
    assert config.monitor.hang_floor_s == 3.0
    assert config.checkpoint.without_resume == "restart"  # also where the version had no such setting
    assert config.passed_over == NO_LONGER_THERE.get(version, ())


def test_its_beats_orders_and_ends_are_read(written) -> None:
    _, run = written
    beat = read_beat(run.attempt(1).beat("0"))
    assert beat is not None
    assert (beat.attempt, beat.generation, len(beat.workers)) == (1, 2, 2)
    assert all(worker.pid and worker.step and worker.phase is not Phase.UNKNOWN for worker in beat.workers)
    control = read_control(run)
    assert control is not None
    assert control.at == (1, 2)
    went = read_go(run, 1, 1)
    assert went is not None
    assert went.members == ("0",)
    assert [end.rank for end in read_exits(run, 1, 1) if end.code == -9] == [1]
    steps = merged(run)
    assert list(steps) == list(range(1, len(steps) + 1))


def test_its_checkpoints_are_valid(written) -> None:
    _, run = written
    found = [examine(directory, deep=True) for directory in directories(run)]
    assert found
    assert all(item.valid for item in found)
