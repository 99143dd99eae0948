"""A restart is warm on all nodes or on none, and a warm start's failure is not the program's."""

from dataclasses import replace
from itertools import product

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.warm import COLD, cold_report
from ciuic.messages import Message, code_of
from ciuic.states import Source, VerdictKind
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.warm import is_warm, why_cold
from ciuic.supervisor.core.policy.rollback import stop_or_go
from tests.ciuic_hook.resume.test_policy import MEMBERS, config, running, saved, went
from tests.supervisor.core.make import NOW, bare, control, failure, history, seen
from tests.supervisor.core.policy.test_decide import act

CONFIG = config(resume="self")
KILLED = {"cause": "signal", "signature": ""}


def intended(number, members=MEMBERS):
    return ev.GenerationIntended(attempt=1, generation=number, members=members, reason="crash")


def restart(number, *, warm, recovers=False, **fails):
    recovered = ev.Recovered(
        attempt=1,
        generation=number,
        step=0,
        failed_attempt=1,
        failed_generation=number - 1,
        detect_s=0,
        restart_s=0,
        repeated_steps=0,
    )
    begun = [intended(number), replace(went(number), warm=warm), *[recovered] * recovers]
    return [*begun, failure(generation=number, **fails)]


def after(*bodies):
    return history(went(1), failure(step=50), *bodies)


OFFERS = [(), (0, 0), (1, 2), (2, 2), (1, 3)]


@pytest.mark.parametrize(("first", "second", "allowed"), list(product(OFFERS, OFFERS, (True, False))))
def test_no_node_starts_cold_while_another_keeps_its_launcher(first, second, allowed):
    ready = {"generation": 2, "ready_for": 2, "address": "n0", "port": 1}
    nodes = [bare(number, parked=offer, **ready) for number, offer in enumerate((first, second))]
    orders = control(generation=2, members=MEMBERS, warm=allowed)
    actions = act(after(intended(2)), seen(*nodes, generation=2, control=orders), CONFIG)
    starts = [action.warm for action in actions if isinstance(action, ev.GenerationWent)]
    whole = allowed and {first, second} in ({(1, 2)}, {(0, 0), (2, 2)})
    assert starts == ([True] if whole else [] if first or second else [False])
    assert any(isinstance(action, ev.ColdRestart) for action in actions) is not whole


def test_the_reason_of_the_node_that_refuses_is_recorded_and_ends_the_offer():
    ready = {"generation": 2, "ready_for": 2, "address": "n0", "port": 1}
    refuses = bare(1, health={COLD: cold_report(2, Message("warm.cuda"))}, **ready)
    orders = control(generation=2, members=MEMBERS, warm=True)
    past = after(intended(2))
    actions = act(past, seen(bare(0, parked=(1, 2), **ready), refuses, generation=2, control=orders), CONFIG)
    (cold,) = [action for action in actions if isinstance(action, ev.ColdRestart)]
    assert code_of(cold.reason) == "warm.cuda"
    assert is_warm(past, CONFIG, (1, 2))
    assert not is_warm(after(intended(2), ev.ColdRestart(**vars(cold))), CONFIG, (1, 2))


@pytest.mark.parametrize(
    ("bodies", "code"),
    [
        ([intended(2)], ""),
        ([intended(2, ("n0", "n2"))], "warm.other_nodes"),
        ([*restart(2, warm=True, step=0), intended(3)], "warm.failed"),
        ([*restart(2, warm=True, recovers=True, step=50, signature="other"), intended(3)], "warm.failed"),
        ([*restart(2, warm=True, recovers=True, step=50), intended(3)], ""),  # the cold start has met it too
        (
            [
                intended(2),
                replace(went(2), warm=True),
                saved(60, 2),
                failure(generation=2, step=0),
                intended(3),
            ],
            "",
        ),
        ([*restart(2, warm=True, recovers=True, step=80), intended(3)], ""),
        ([*restart(2, warm=True, recovers=True, step=50, **KILLED), intended(3)], ""),
        ([*restart(2, warm=True, step=0), *restart(3, warm=False, step=0), intended(4)], "warm.recurs"),
        ([*restart(2, warm=True, step=0), *restart(3, warm=False, step=90), intended(4)], ""),
        (
            [
                *restart(2, warm=True, step=0, **KILLED),
                *restart(3, warm=False, step=0, **KILLED),
                intended(4),
            ],
            "",
        ),
    ],
)
def test_what_has_happened_decides_whether_a_warm_start_is_tried(bodies, code):
    past = after(*bodies)
    assert code_of(why_cold(past, past.at)) == code


@pytest.mark.parametrize(("how", "code"), [({}, "warm.keeps_failing"), (KILLED, "")])
def test_two_failed_warm_starts_end_them_unless_a_signal_caused_them(how, code):
    bodies = []
    for number in (2, 4):
        bodies += restart(number, warm=True, step=0, **how)
        bodies += restart(number + 1, warm=False, recovers=True, step=100 * number)
    assert code_of(why_cold(after(*bodies, intended(6)), (1, 6))) == code


@pytest.mark.parametrize("how", [{}, {"cause": "config"}, {"verdict": "refused"}, {"verdict": "hung"}])
@pytest.mark.parametrize("warm", [True, False])
def test_a_failed_warm_start_spends_no_budget_and_stops_no_run(how, warm):
    strict = CONFIG.model_copy(
        update={"supervisor": CONFIG.supervisor.model_copy(update={"max_failures": 2})}
    )
    past = after(*restart(2, warm=warm, step=0, **how))
    assert len(past.failures) == (1 if warm else 2)
    assert (stop_or_go(past, past.newest.newest.failure, strict) is None) is warm


@pytest.mark.parametrize(
    ("warm", "state", "hung"),
    [
        (True, {"idle_s": 40}, True),
        (True, {"idle_s": 40, "quiet_s": 1}, False),
        (False, {"idle_s": 40}, False),
    ],
)
def test_a_warm_start_that_does_nothing_is_given_up_early(warm, state, hung):
    resumed = ev.GenerationResumed(attempt=1, generation=1, step=0)
    past = history(went(1), resumed, failure(), intended(2), replace(went(2), warm=warm))
    observation = replace(running(2, facts=None, step=0, source=Source.PROCESS, **state), watched_s=100)
    assert (code_of(judge(observation, past, CONFIG, NOW).reason) == "warm.hangs") is hung
    assert hung or judge(observation, past, CONFIG, NOW).kind is not VerdictKind.HUNG


def test_a_full_disk_is_not_laid_to_the_warm_start():
    past = after(*restart(2, warm=True, step=0, cause="disk-full"))
    assert not past.generation(1, 2).failed_warm_start


def test_the_reason_of_a_stop_begins_with_the_error_and_counts_every_failure_that_was_reported():
    past = after(*restart(2, warm=True, step=50), *restart(3, warm=False, step=50))
    last = past.generation(1, 3).failure
    reason = stop_or_go(past, last, CONFIG).en
    assert reason.startswith(f"{last.reason}; stopped: the same failure 3 times in a row")
