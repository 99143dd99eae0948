"""Waiting for a condition."""

import time


def wait_for(condition, seconds=60.0, what="", every_s=0.04):
    """The first true value of `condition`. `what`, a text or a function that returns one, describes a timeout."""
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(
                f"not within {seconds:g} s: {what() if callable(what) else what or condition}"
            )
        time.sleep(every_s)
    return found
