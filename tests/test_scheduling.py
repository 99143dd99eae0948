"""The division into make test and make test-long."""

from tests.scheduling import ESSENTIAL
from tests.sources import CHECKOUT


def test_each_essential_test_exists():
    for path, _, name in (test.partition("::") for test in ESSENTIAL):
        assert f"def {name}(" in (CHECKOUT / path).read_text()


def test_no_test_is_both_long_and_slow(collected):
    """Otherwise make test-long would run it, and CI would take hours."""
    assert not [
        item.nodeid for item in collected if {"long", "slow"} <= {mark.name for mark in item.iter_markers()}
    ]
