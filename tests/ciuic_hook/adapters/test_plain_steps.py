"""When the count of a plain loop's steps may be shown."""

from types import SimpleNamespace

import pytest

from ciuic_hook.adapters.common import steps
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, Settings


@pytest.mark.parametrize(
    ("start", "generation", "launch", "pattern", "given", "shown"),
    [
        (0, 1, "0", False, {}, True),
        (0, 1, "1", False, {}, False),  # torchrun's own restart
        (0, 2, "0", True, {}, True),  # it had saved nothing
        (0, 2, "0", False, {}, False),  # it may have loaded a checkpoint that ciuic does not know
        (12, 2, "0", True, {"path": "a", "step": 12}, True),
        (13, 2, "0", True, {"path": "a", "step": 12}, True),
        (5, 2, "0", True, {"path": "a", "step": 12}, False),  # the optimizer of a later stage
        (12, 2, "0", True, {"path": "a"}, False),
        (None, 2, "0", True, {"path": "a", "step": 12}, False),
    ],
)
def test_a_restart_shows_only_a_confirmed_count(
    monkeypatch, start, generation, launch, pattern, given, shown
):
    restart = LedgerEntry(Kind.RESTART, 1, generation, **given)
    job = SimpleNamespace(
        at=restart.at, launch=launch, settings=Settings(pattern=pattern), entries=lambda: [restart]
    )
    monkeypatch.setattr(steps, "current_context", lambda: job)
    assert steps._is_certain(start) == shown
