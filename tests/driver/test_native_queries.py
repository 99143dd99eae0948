"""A library that calls the driver itself, once torch has started it, gets the same answers as without ciuic.

`make test-driver` runs this over the stand-in, and `make test-gpu` on the real driver.
"""

import os
import sysconfig
import venv
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.driver.build import INSIDE, Cache, packages
from tests.driver.jobs import KILL, PROGRAMS, read_lines
from tests.gpu.device import DEVICE

pytestmark = pytest.mark.timeout(600)

# Each fails or gives another answer if the driver is not started. Like fla, they catch the error.
LIBRARIES = {
    "triton": """
import torch, triton
try:
    answers = [triton.runtime.driver.active.utils.get_device_properties(0)["max_shared_mem"]]
except RuntimeError:
    answers = [0]
""",
    "fla": """
import torch
from fla.ops.common import chunk_o  # as transformers does for Qwen3.5 and Qwen3-Next
from fla.utils import check_shared_mem
answers = [(chunk_o.BKV_LIST, check_shared_mem("ampere"))]
""",
    "ctypes": """
import ctypes, torch
torch.cuda.is_available()
ctypes.CDLL("libcuda.so.1").cuDeviceGetCount(ctypes.byref(count := ctypes.c_int()))
answers = [count.value]
""",
}


def installed_packages(harness, name) -> list[Path]:
    """Puts the harness on the stand-in, if there is one."""
    if INSIDE in os.environ:
        cache = Cache(Path(os.environ[INSIDE]))
        harness.variables = cache.variables()
        return [packages(cache.directory / environment) for environment in ("fla", "torch")]
    if DEVICE.simulated:
        pytest.skip("the simulated device has no driver")
    if not find_spec(name):
        pytest.skip(f"{name} is not installed")
    return [Path(sysconfig.get_path("purelib"))]


@pytest.mark.parametrize("name", LIBRARIES)
def test_a_library_gets_the_drivers_answers_at_each_start(harness, tmp_path, name):
    folders, home = installed_packages(harness, name), tmp_path / "venv"
    venv.create(home, symlinks=True)
    own = Path(sysconfig.get_path("purelib", vars={"base": home}))
    (own / "installed.pth").write_text("".join(f"{folder}\n" for folder in folders))
    (own / "library.py").write_text(LIBRARIES[name])
    harness.add(PROGRAMS / "small.py")
    command = (str(home / "bin/python"), "train.py")
    # As in a new container, the first start compiles Triton's module.
    harness.variables["TRITON_CACHE_DIR"] = str(tmp_path / "triton")

    gate = harness.gate(KILL, generation=1)
    run = harness.run(*command, settings=["node.interface=lo"])
    harness.supervise()
    run.wait_at(gate)
    gate.kill()
    run.wait_for_end()

    (control,) = read_lines(harness.control(*command) / "starts.jsonl")
    starts = read_lines(harness.project / "starts.jsonl")
    assert [start["answers"][0] for start in starts] == [control["answers"][0]] * 2
    _, restart = run.history().newest.generations
    assert (restart.warm, restart.cold) == (True, "")
