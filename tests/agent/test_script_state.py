"""The state of a custom script's generation: invariants over all reachable states, and tables."""

import itertools
import signal
from functools import reduce

import pytest

from ciuic.agent.command.ranks.causes import CODE_WAIT_S, UNSAVED, Ending, settle
from ciuic.agent.command.ranks.state import (
    Ended,
    Event,
    RankExited,
    ScriptPhase,
    ScriptState,
    WorkerExited,
    transition,
)
from ciuic.agent.workers.workload import ProgramStatus
from ciuic.states import ExitCode

pytestmark = pytest.mark.quick

FINISHED, SAVED, FAILED = ExitCode.FINISHED, ExitCode.SAVED, ExitCode.FAILED
CODES = (FINISHED, SAVED, UNSAVED, FAILED, -signal.SIGKILL)
BOTH = (False, True)
EXITS = [
    *(WorkerExited(code=code, ordered=ordered) for code in CODES for ordered in BOTH),
    *(
        RankExited(code=code, ordered=ordered, deaf=deaf, expected=expected)
        for code, ordered, deaf, expected in itertools.product(CODES, BOTH, BOTH, BOTH)
    ),
]
EVENTS = [*Event, *EXITS, *(Ended(code=code) for code in (FINISHED, SAVED, UNSAVED))]
CRASH, RANK_SAVED, RANK_UNSAVED = (RankExited(code=code) for code in (FAILED, SAVED, UNSAVED))


def after(*events):
    return reduce(transition, events, ScriptState())


def outlook(state, *, follows=False):
    return state.outlook(ranks=2, commands=1, follows=follows)


@pytest.fixture(scope="module")
def states():
    found, new = set(), {ScriptState()}
    while new:
        found |= new
        new = {transition(state, event) for state in new for event in EVENTS} - found
    assert {state.phase for state in found} == set(ScriptPhase)
    return found


@pytest.fixture(scope="module")
def steps(states):
    return [(state, event, transition(state, event)) for state in states for event in EVENTS]


def test_an_outcome_is_final(steps):
    for state, event, following in steps:
        if state.outcome is not None:
            assert (following.outcome, following.failed) == (state.outcome, False), (state, event)
            assert outlook(following) == outlook(state), (state, event)


def test_a_failure_never_becomes_success(steps):
    for state, event, following in steps:
        if state.failed:
            assert (following.outcome, outlook(following).codes) == (None, (FAILED,)), (state, event)


def test_only_the_end_of_the_command_gives_an_outcome(steps):
    for state, event, following in steps:
        if following.outcome != state.outcome:
            assert event == Ended(code=following.outcome), state


@pytest.mark.parametrize("flag", ["saving", "saved", "cut_off", "must_end", "killed"])
def test_a_flag_is_never_taken_back(steps, flag):
    for state, event, following in steps:
        assert getattr(following, flag) >= getattr(state, flag), (state, event)


def test_a_repeated_event_changes_nothing(steps):
    for state, event, following in steps:
        assert transition(following, event) == following, (state, event)


def test_a_rank_that_fails_the_generation_is_reported(steps):
    for state, event, following in steps:
        if isinstance(event, RankExited) and following.failed and not state.failed:
            assert state.counts(event), (state, event)


def test_killed_processes_never_count_as_a_crash(states):
    endings = [Ending(pid=1, at=0, code=code) for code in (None, -9, -15, 143)]
    for state, ending in itertools.product(states, endings):
        if state.killed and not state.failed:
            [item] = settle([ending], CODE_WAIT_S + 1, failed=False, saving=state.saving, killed=True)
            exits = (kind(code=item.code, ordered=item.ordered) for kind in (RankExited, WorkerExited))
            for event in (*exits, Event.COMMAND_FAILED, Event.NON_FINITE):
                assert not transition(state, event).failed, (state, event)


def test_a_rank_that_was_cut_off_leaves_the_save_incomplete(states):
    for state, unlisted in itertools.product(states, BOTH):
        assert state.code_after_save(broken=True, unlisted_saved=unlisted) == UNSAVED
        if state.saving:
            cut = transition(state, RANK_UNSAVED)
            assert cut.code_after_save(broken=False, unlisted_saved=unlisted) == UNSAVED, state


@pytest.mark.parametrize(
    ("events", "fails"),
    [
        ([CRASH], True),
        ([RankExited(code=FINISHED), RANK_SAVED], False),
        ([RankExited(code=FAILED, expected=True)], False),
        ([RANK_UNSAVED], True),
        ([Event.SAVE_BEGUN, RANK_UNSAVED], False),
        ([Event.SAVE_BEGUN, CRASH], True),
        ([Event.SAVE_BEGUN, RankExited(code=FAILED, deaf=True)], False),
        ([Event.LEFT_TO_SCRIPT, CRASH], False),
        ([Event.LEFT_TO_SCRIPT, Event.TAKEN_FROM_SCRIPT, CRASH], True),
        ([Event.KILLED, CRASH], True),  # its own error, seen late
        ([WorkerExited(code=FAILED)], True),
        ([WorkerExited(code=code) for code in (FINISHED, SAVED, UNSAVED)], False),
        ([Event.COMMAND_FAILED], True),
        ([RANK_SAVED, Event.COMMAND_FAILED], False),  # a launcher takes 75 for a failure
        ([Event.SAVE_BEGUN, Event.COMMAND_FAILED], False),
        ([Event.LEFT_TO_SCRIPT, Event.COMMAND_FAILED], False),
        ([Event.NON_FINITE], True),
        ([RANK_SAVED, Event.NON_FINITE], True),
        ([Event.SAVE_BEGUN, Event.NON_FINITE], False),
        ([Event.REFUSED], True),
        ([Event.END_REQUIRED, Event.KILLED], False),
    ],
)
def test_what_fails_a_generation(events, fails):
    assert after(*events).phase is (ScriptPhase.FAILED if fails else ScriptPhase.RUNNING)


def test_what_ends_the_processes_at_once():
    assert [event for event in EVENTS if after(event).must_end] == [Event.REFUSED, Event.END_REQUIRED]


@pytest.mark.parametrize(
    ("events", "unlisted", "code"),
    [
        ([Event.SAVE_BEGUN], False, UNSAVED),
        ([Event.SAVE_BEGUN], True, SAVED),
        ([Event.SAVE_BEGUN, RANK_SAVED], False, SAVED),
        ([Event.LEFT_TO_SCRIPT, RANK_SAVED, Event.TAKEN_FROM_SCRIPT, Event.SAVE_BEGUN], False, UNSAVED),
        ([RankExited(code=UNSAVED, expected=True), Event.SAVE_BEGUN, RANK_SAVED], False, SAVED),
    ],
)
def test_the_code_after_a_save(events, unlisted, code):
    assert after(*events).code_after_save(broken=False, unlisted_saved=unlisted) == code


@pytest.mark.parametrize(
    ("events", "follows", "expected"),
    [
        ([], False, ProgramStatus(alive=1)),
        ([], True, ProgramStatus(alive=2, follows=True)),
        ([Event.SAVE_BEGUN], True, ProgramStatus(alive=1)),
        ([CRASH], True, ProgramStatus(alive=3, codes=(FAILED,))),
        ([Ended(code=FINISHED)], False, ProgramStatus(codes=(FINISHED,))),
        ([Ended(code=SAVED)], False, ProgramStatus(codes=(SAVED,))),
        ([Ended(code=UNSAVED)], False, ProgramStatus(codes=(SAVED,))),
    ],
)
def test_the_outlook(events, follows, expected):
    assert outlook(after(*events), follows=follows) == expected
