"""torch's CUDA version against the driver's, with stand-ins for torch's files and for libcuda."""

import os
import subprocess

import pytest

from ciuic.messages import code_of
from ciuic.system.cuda_version import CudaSeen, Driver, TorchBuild, judge_cuda, measure_cuda

LIBCUDA = """
int cuDriverGetVersion(int *version) { *version = VERSION; return STUB; }
int cuInit(unsigned flags) { (void)flags; return INIT; }
"""


def torch_in(folder, cuda):
    """The environment of a process that finds this build, which cannot be imported."""
    (folder / "torch").mkdir()
    (folder / "torch" / "__init__.py").write_text("raise SystemExit('torch was imported')")
    (folder / "torch" / "version.py").write_text(f"__version__ = '2.13.0'\ncuda: Optional[str] = {cuda!r}\n")
    return {**os.environ, "PYTHONPATH": str(folder)}


def libcuda_in(folder, version, *, init=0, stub=0):
    """Named as in NVIDIA's forward compatibility package."""
    values = [f"-DVERSION={version}", f"-DINIT={init}", f"-DSTUB={stub}"]
    command = ["gcc", "-shared", "-fPIC", *values, "-xc", "-", "-o", folder / "libcuda.so.580.1.2"]
    subprocess.run(command, input=LIBCUDA, text=True, check=True)
    (folder / "libcuda.so.1").symlink_to("libcuda.so.580.1.2")
    return {"LD_LIBRARY_PATH": f"{folder}:{os.environ['LD_LIBRARY_PATH']}"}


@pytest.mark.parametrize(
    ("built", "supported", "code"),
    [
        ("13.0", "12.9", "cuda.driver_old"),
        ("12.6", "11.8", "cuda.driver_old"),
        ("14.0", "13.2", "cuda.driver_old"),
        ("12.6", "12.0", ""),
        ("13.2", "13.0", ""),
        ("12.6", "13.0", ""),
        ("", "13.0", "cuda.cpu_build"),
    ],
)
def test_only_the_major_version_must_be_supported(built, supported, code):
    found = judge_cuda(CudaSeen(torch=TorchBuild(version="2", cuda=built), driver=Driver(cuda=supported)))
    assert code_of(found and found.what) == code
    if found:
        assert found.everywhere == (not built)
        assert ("CUDA 12 build" in found.fix) == supported.startswith("12")


def test_what_is_unknown_is_no_mismatch():
    assert judge_cuda(CudaSeen(driver=Driver(cuda="12.2"))) is None
    assert judge_cuda(CudaSeen(torch=TorchBuild(version="2", cuda="13.0"))) is None
    assert judge_cuda(CudaSeen(torch=TorchBuild(version="2", other_gpus=True))) is None


@pytest.mark.parametrize(
    ("library", "words"),
    [
        (None, "supports only CUDA 12.4"),
        ({"version": 13000}, ""),
        ({"version": 13000, "init": 804}, "libcuda.so.580.1.2 does not work with this GPU"),
        ({"version": 0, "stub": 34}, "supports only CUDA 12.4"),
    ],
)
def test_the_library_that_the_workers_would_load_counts(gpus, tmp_path, library, words):
    gpus.say({"cuda": 12040})
    environment = torch_in(tmp_path, "13.0") | (libcuda_in(tmp_path, **library) if library else {})
    seen = measure_cuda(environment)
    assert seen.torch == TorchBuild(version="2.13.0", cuda="13.0")
    assert seen.driver is not None
    found = judge_cuda(seen)
    assert words in found.message if words else found is None
