"""The division into make test and make test-long."""

from tests.scheduling import ESSENTIAL
from tests.sources import CHECKOUT


def test_each_essential_test_exists():
    for path, _, name in (test.partition("::") for test in ESSENTIAL):
        assert f"def {name}(" in (CHECKOUT / path).read_text()
