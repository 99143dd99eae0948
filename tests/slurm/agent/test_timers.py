from slurm.agent._runtime.timers import WaitTimers


def test_a_suspension_counts_towards_no_wait():
    timers = WaitTimers(0.0)
    seen = [
        (timers.advance(now), timers.idle_s(busy=now < 2), timers.since_done_s(1, done=now == 2))
        for now in (1, 2, 4, 3604, 3605)
    ]
    assert seen == [(0, 0, 0), (0, 1, 0), (0, 3, 2), (3600, 3, 2), (0, 4, 3)]
    assert timers.since_done_s(2, done=False) == 0
