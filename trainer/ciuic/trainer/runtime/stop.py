"""SIGUSR1: save at the next step boundary and leave with 75. All ranks agree before anyone acts on it."""

import signal

from ciuic_progress import StopFlag


def install() -> StopFlag:
    """Listen for SIGUSR1; SIGTERM and SIGINT go back to killing: a forked worker must not inherit a parent's handler."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    flag = StopFlag.listen()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM, signal.SIGINT})
    return flag
