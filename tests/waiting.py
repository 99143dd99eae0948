"""Waiting for a condition."""

import time


def wait_for(condition, seconds=60.0, what="", every_s=None):
    """The first true value of `condition`. `what`, a text or a function that returns one, describes a timeout.

    Without `every_s`, an expensive condition is polled less often, which leaves the CPU to the code under test.
    """
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        if found := condition():
            return found
        if started > deadline:
            described = what() if callable(what) else what or condition
            raise AssertionError(f"not within {seconds:g} s: {described}")
        time.sleep(every_s or min(0.02 + 30 * (time.monotonic() - started), 0.1))
