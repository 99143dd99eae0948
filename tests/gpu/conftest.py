"""`on_device` runs a function in a rank on the device."""

import inspect
import textwrap

import pytest

from tests.gpu.device import MIXED

PROGRAM = """
import os, traceback, pytest, torch, torch.distributed as dist
MIXED = {mixed!r}
{source}
try:
    check(torch, dist, *{arguments!r})
except BaseException:
    traceback.print_exc()
    os._exit(1)
os._exit(0)
"""


@pytest.fixture
def on_device(gpu_bench):
    def execute(check, *arguments):
        source = textwrap.dedent(inspect.getsource(check))
        run = gpu_bench(world_size=1)
        run.train(CIUIC_TEST_BEFORE=PROGRAM.format(mixed=MIXED, source=source, arguments=arguments))
        return run.trace()

    return execute
