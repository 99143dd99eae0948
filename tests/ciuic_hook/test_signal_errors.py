"""An error that the program's signal handler raises inside the hook's code is still the program's."""

import signal

import pytest

from ciuic_hook.shared.log import attempt


def test_it_passes_through_and_turns_nothing_off():
    def handler(*_):
        raise RuntimeError("DataLoader worker is killed by signal")

    before = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(RuntimeError, match="killed by signal"):
            attempt("a feature", signal.raise_signal, signal.SIGUSR2)
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert attempt("a feature", int, "7") == 7
    assert attempt("another feature", int, "x") is None
