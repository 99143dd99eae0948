from ciuic.agent.runtime.timers import WaitTimers


def test_a_suspension_counts_towards_no_wait():
    timers = WaitTimers(0.0)
    seen = [
        (timers.advance(now), timers.idle_s(busy=now < 2), timers.since_done_s(1, done=now == 2))
        for now in (1, 2, 4, 3604, 3605)
    ]
    assert seen == [(0, 0, 0), (0, 1, 0), (0, 3, 2), (3600, 3, 2), (0, 4, 3)]
    assert timers.since_done_s(2, done=False) == 0


def test_a_step_is_overdue_after_three_usual_ones_but_never_during_a_save():
    timers, now = WaitTimers(0.0), 0.0

    def after(seconds, step, *, saving=False):
        nonlocal now
        for _ in range(seconds):
            timers.advance(now := now + 1)
        return timers.step_overdue(1, step, saving=saving)

    assert [after(0, 0), after(15, 0), after(1, 0)] == [False, False, True]  # a long load
    assert [after(20, step) for step in (1, 2, 3)] == [False] * 3
    assert [after(60, 3), after(1, 3), after(100, 3, saving=True), after(60, 3)] == [
        False,
        True,
        False,
        False,
    ]
