"""The work per poll and per entry, counted in executed lines and listings."""

import itertools
import os
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ciuic.agent.command.checkpoints import protector
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic_hook.shared.saves import ledger as entries
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, LedgerEntry, write_entry

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(entries, "time", SimpleNamespace(monotonic=lambda: clock.now))
    # The free space is measured for a share of the real time, which would fall into a counted poll by chance.
    monkeypatch.setattr(protector, "_MEASURING", 1e-9)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return clock


def lines(work) -> int:
    counter, before = itertools.count(), sys.gettrace()

    def trace(*_):
        next(counter)
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return next(counter)


def grow(trials, count):
    for _ in range(count):
        trials.train(os.urandom(4).hex())


def test_a_poll_without_news_and_a_save_cost_the_same_after_more_trainings(trials, clock):
    reader = SavesReader(trials.run)

    def supervise():
        reader.refresh()
        return reader.checkpoint(), reader.facts((1, 1)), reader.repeats_finished((1, 1))

    def costs(count):
        grow(trials, count)
        training, polls = trials.begin(count), (trials.mailbox.empty, trials.guardian.watch, supervise)
        trials.save(training, count, 1)
        save = lines(lambda: trials.save(training, count, 2))
        for poll in polls * 4:
            clock.now += 1
            poll()
        return [save, *map(lines, polls)]

    growth = [after / before for before, after in zip(costs(30), costs(90), strict=True)]
    assert max(growth) < 1.1, growth


def test_relaying_restarting_and_cleaning_up_are_linear(trials):
    def costs(count):
        grow(trials, count)
        return [lines(work) for work in (trials.mailbox.empty, trials.restart, trials.guardian.clean_up)]

    growth = [after / before for before, after in zip(costs(10), costs(40), strict=True)]
    assert max(growth) < 6, growth
    assert trials.copies() == 0


def test_a_backlog_is_relayed_over_several_turns_and_all_of_it_at_the_end(make_starts):
    starts = make_starts()
    starts.restart()
    for serial in range(350):
        write_entry(starts.keeper._mailbox._directory, LedgerEntry(Kind.STARTED, 1, 1, serial))
    for relayed in (100, 200):
        starts.keeper.poll(0.0, 1, running=True)
        assert len(starts.entries(Kind.STARTED)) == relayed
    starts.keeper.end()
    assert len(starts.entries(Kind.STARTED)) == 350


@pytest.mark.parametrize(("times", "quiet_s", "late_s"), [(True, 5, 0), (False, 1, 0), (False, 5, 15)])
def test_a_new_entry_is_seen_even_if_the_directorys_times_hide_it(
    tmp_path, monkeypatch, clock, times, quiet_s, late_s
):
    reader, entry = EntryReader(str(tmp_path)), LedgerEntry(Kind.STARTED, 1, 1)
    for serial in range(150):
        write_entry(str(tmp_path), replace(entry, serial=serial))
    os.utime(tmp_path, (0, 0))
    if not times:
        monkeypatch.setattr(entries, "_version", lambda _: (1,))
    for seconds in (0, 0, quiet_s):
        clock.now += seconds
        reader._poll()
    write_entry(str(tmp_path), entry)
    clock.now += late_s
    assert reader._poll()[-1] == entry


def test_checks_and_rejections_do_not_wait_behind_other_entries(trials):
    for kind in (Kind.IMPORTED, Kind.IMPORTED, Kind.CHECKED, Kind.REJECTED):
        trials.job.report(trials.job.entry(kind, source={"step": 3}))
    trials.mailbox.empty(1)
    assert any(trials.run.attempt(1).path.glob("check-g0001-*.json"))
    assert any(trials.run.saves.glob("*-rejected.json"))
