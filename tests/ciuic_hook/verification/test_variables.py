"""Which variables carry a loop's state, and that they can be written. Bytecode differs between Pythons."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

LOOP = """
from ciuic_hook.adapters.keep.variables import carried

def steps():
    for scope, name, place in carried([]):
        if type(place.get(name, 0)) is int and name not in dir(__builtins__):
            print(scope, name)
            place[name] = 10
    yield from range(2)

def main():
    count, scratch, shared, unused, stream = 1, 1, 1, 1, iter(range(9))
    for step in steps():
        scratch = step + rate
        count, last = count + scratch, next(stream)
        if step > 5:
            best = step
        sums = [it + shared for it in range(2)]
    print(count, best, sums[1])

rate = ignored = 1
main()
"""


@pytest.mark.parametrize(
    "python", sorted({sys.executable, os.environ.get("CIUIC_OLD_PYTHON", sys.executable)})
)
def test_what_is_read_before_it_is_assigned_can_be_written(python):
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
    lines = subprocess.check_output([python, "-c", LOOP], env=variables, text=True).splitlines()
    assert lines == ["main best", "main count", "__main__ rate", "main shared", "main sums", "31 10 11"]
