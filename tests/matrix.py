"""Parameter matrices of which `make test` runs a covering subset and `make test-full` runs all."""

from collections.abc import Iterable
from itertools import combinations

import pytest


def cases(every: Iterable, *, default: Iterable) -> list:
    """Parameters for `parametrize`; those that are not in `default` are marked slow."""
    every, default = list(every), list(default)
    assert default, "make test runs at least one case"
    assert all(case in every for case in default), f"{default} is no subset of {every}"
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=[] if case in default else pytest.mark.slow
        )
        for case in every
    ]


def pairwise(every: Iterable[tuple]) -> list:
    """Like `cases`, with a default subset in which any two values that occur together still do."""
    every = list(every)
    pairs = {case: set(combinations(enumerate(case), 2)) for case in every}
    uncovered, chosen = set().union(*pairs.values()), []
    while uncovered:
        chosen.append(max(every, key=lambda case: len(pairs[case] & uncovered)))
        uncovered -= pairs[chosen[-1]]
    return cases(every, default=chosen)
