"""The real fork server with the trainer's imports, and GPUs that are selected by UUID."""

import json
import os

import pytest

from ciuic.agent.workers.fork_client import ForkServerClient
from tests.gpu.device import ENVIRONMENT
from tests.nvml import Gpus
from tests.trainer.conftest import Warm, gpu_benches
from tests.waiting import wait_for

pytestmark = pytest.mark.train

# torch's and DeepSpeed's own code decides whether to call the driver; here is only the layer below it.
PRELOAD = """
import os, subprocess, sys, torch

calls = open(os.environ["CALLS"], "a", buffering=1)

def note(name, result):
    print(os.getpid(), name, file=calls)
    return result

sys.addaudithook(lambda event, args: event == "ctypes.dlopen" and "nvidia" in str(args[0]) and note("nvml", 0))
sys.addaudithook(lambda event, args: event == "subprocess.Popen" and note(f"run {args[1]}", 0))
torch._C._cuda_getDeviceCount = lambda: note("cuda", 2)
torch._C._cuda_getCurrentRawStream = None
torch.backends.cuda.is_built = lambda: True
torch.cuda.mem_get_info = lambda device=None: (1234, 5678)
import ciuic.trainer.preload

def worker():
    import ctypes, json, deepspeed
    accelerator = deepspeed.get_accelerator()
    print(json.dumps({
        "accelerator": accelerator.device_name(),
        "free": accelerator.available_memory(1),
        "devices": torch.cuda.device_count(),
        "threads": [torch.get_num_threads(), ctypes.CDLL("libgomp.so.1").omp_get_max_threads()],
        "sum": float((torch.ones(1 << 20) + 1).sum()),
    }))
"""


@pytest.mark.parametrize("visible", ["MIG-a,MIG-b", pytest.param("1,0", marks=pytest.mark.slow)])
def test_the_driver_stays_closed_and_forks_get_their_threads(tmp_path, gpus, visible):
    gpus.say({}, {})
    (tmp_path / "cuda_build.py").write_text(PRELOAD)
    calls, output = tmp_path / "calls", tmp_path / "output"
    environment = {name: value for name, value in os.environ.items() if name != "DS_ACCELERATOR"} | {
        "PYTHONPATH": str(tmp_path),
        "CUDA_VISIBLE_DEVICES": visible,
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
        "CALLS": str(calls),
    }
    server, events = ForkServerClient(environment, "cuda_build"), []
    try:
        assert wait_for(server.events, 240) == [{"event": "ready", "why_not_warm": ""}]
        own = [line for line in calls.read_text().splitlines() if line.startswith(f"{server.pid} ")]
        assert not [line for line in own if any(word in line for word in ("nvml", " cuda", "cc'", "++"))]
        with output.open("w") as file:
            order = {"order": "spawn", "worker": 0, "command": (), "entry": "cuda_build:worker"}
            server.send(order | {"environment": environment | {"OMP_NUM_THREADS": "3"}}, [file.fileno()])
        wait_for(lambda: events.extend(server.events()) or any(one["event"] == "exited" for one in events))
    finally:
        server.kill()
        server.close()
        os.waitpid(server.pid, 0)
    assert events[-1]["code"] == 0, output.read_text()
    expected = {"accelerator": "cuda", "free": 1234, "devices": 2, "threads": [3, 3], "sum": 2 << 20}
    assert json.loads(output.read_text().splitlines()[-1]) == expected


@pytest.fixture(scope="module")
def warm_with_nvml(driver, extensions, tmp_path_factory):
    """DeepSpeed uses NVML wherever it can load it, as on every GPU machine."""
    nvml = Gpus(driver, tmp_path_factory.mktemp("nvml") / "gpus")
    nvml.say({}, {})
    warm = Warm(extensions, **ENVIRONMENT, **nvml.environment)
    yield warm
    warm.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "visible"), [(0, "MIG-a,MIG-b"), (1, "MIG-a,MIG-b"), (2, "GPU-1,GPU-0"), (3, "GPU-1,GPU-0")]
)
def test_gpus_selected_by_uuid_train(tmp_path, warm_with_nvml, corpus, stage, visible):
    make = gpu_benches(tmp_path, warm_with_nvml, corpus)
    precision = {"dtype": "bf16" if stage else "fp32"}
    run = make(deepspeed={"zero_stage": stage}, precision=precision, run={"steps": 3})
    run.train(CUDA_VISIBLE_DEVICES=visible)
    assert len(run.losses()) == 3
