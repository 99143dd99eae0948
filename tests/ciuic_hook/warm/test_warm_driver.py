"""Parking with a GPU driver, over a model of torch.cuda. `make test-driver` runs the real CUDA build."""

import subprocess
import sysconfig

import pytest

from tests.ciuic_hook.warm.test_warm import TORCH, rank  # noqa: F401

NATIVE = """
import os, posix, threading
guarded = visible = None
class _CudaDeviceProperties:
    major, uuid = 9, b"id"
def thread(): threading.Thread(target=threading.Event().wait, daemon=True).start()
def guard():
    global guarded
    guarded = guarded or posix.getpid()
def _cuda_isInBadFork(): return guarded not in (None, posix.getpid())
def _cuda_getArchFlags(): return guard() or "sm_90"
def _cuda_getDevice(): return 0
def _cuda_getDeviceCount(): return start() or 2
def start():
    global visible
    assert not _cuda_isInBadFork()
    guard(), thread()
    visible = visible or os.environ.get("CUDA_VISIBLE_DEVICES", "all")
"""
CUDA = """
import threading
from torch import _C
default_generators, _initialization_lock = (), threading.Lock()
def _device_count_nvml(): return _C.thread() or 2
def device_count(): return _device_count_nvml()
def is_initialized(): return bool(_C.visible)
def _lazy_init():
    _C.start()
    globals().update(default_generators=("g",), _get_device_properties=lambda _: _C._CudaDeviceProperties())
def init(): _lazy_init()
def current_device(): return _lazy_init() or _C._cuda_getDevice()
def get_device_properties(index): return _lazy_init() or _get_device_properties(index)
def synchronize(): return current_device() or _C.visible
"""
NVML = """
from torch import _C
started = []
def nvmlInit(): started.append(_C.thread())
def _nvmlGetFunctionPointer(name): return len(started)
"""
QUERY = "cuda.get_device_properties(1).major"
LIBCUDA = "int cuInit(void) { return 0; } int cuDeviceGetCount(void) { return 0; }"
EXTENSION = """
#include <Python.h>
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "native"};
const char *optional = "libcuda.so.1";  /* as in a module that opens and starts the driver itself */
PyMODINIT_FUNC PyInit_native(void) { return PyModuleDef_Init(&module); }
"""


@pytest.fixture
def gpu_rank(rank):  # noqa: F811
    (rank.folder / "site-packages/torch").mkdir(parents=True)
    rank.write("site-packages/torch/__init__.py", f"{TORCH}\ndel cuda\nfrom torch import cuda")
    for name, text in {"torch/_C": NATIVE, "torch/cuda": CUDA, "pynvml": NVML}.items():
        rank.write(f"site-packages/{name}.py", text)
    return rank


@pytest.mark.parametrize(
    ("expression", "answer", "visible", "imports"),
    [
        ("cuda.device_count()", 2, None, 1),
        ("_C._cuda_getDeviceCount()", 2, "all", 1),
        ("_C._cuda_getArchFlags()", "sm_90", None, 1),
        (QUERY, 9, "all", 1),
        ("isinstance(cuda.get_device_properties(0), _C._CudaDeviceProperties)", True, "all", 1),
        ("hasattr(cuda.get_device_properties(0), 'other')", False, "all", 1),
        ("pynvml.nvmlInit()", None, None, 1),
        ("pynvml.nvmlInit() or pynvml._nvmlGetFunctionPointer('')", 1, None, 2),
        ("cuda.get_device_properties(0).uuid.decode()", "id", "all", 2),
        ("cuda.synchronize()", "all", "all", 2),
        (f"{QUERY} and cuda.default_generators[0]", "g", "all", 2),
        (f"{QUERY} and os.environ.setdefault('CUDA_VISIBLE_DEVICES', '1')", "1", "all", 2),
    ],
)
def test_a_library_that_uses_the_driver_restarts_warm(gpu_rank, expression, answer, visible, imports):
    """`visible`: the GPUs with which CUDA is started afterwards, as it is without ciuic."""
    library = f"import os, pynvml; from torch import _C, cuda; answer = {expression}; print('imported x')"
    script = "import torch, library; open('out', 'w'); seen = [library.answer, torch._C.visible]; torch.cuda.init()"
    gpu_rank.begin(script, library)
    assert gpu_rank.trains()[2] == gpu_rank.restart()[2] == [answer, visible]
    assert len(gpu_rank.lines("imported")) == imports


def compile_library(path, source, *options):
    command = ["gcc", "-shared", "-fPIC", f"-I{sysconfig.get_path('include')}", "-o", path, *options]
    subprocess.run([*command, "-xc", "-"], input=source, text=True, check=True)


@pytest.mark.parametrize(
    ("line", "started"),
    [
        ("import linked.native", True),
        ("ctypes.CDLL('site-packages/libcuda.so.1').cuDeviceGetCount()", True),
        ("ctypes.CDLL('site-packages/linked/native.so').PyInit_native", True),
        ("import unlinked.native", False),
        ("ctypes.CDLL('site-packages/unlinked/native.so').PyInit_native", False),
        ("with contextlib.suppress(ImportError): import damaged", False),
    ],
)
def test_native_code_that_links_the_driver_finds_it_started(gpu_rank, line, started):
    """As Triton's does, it may rely on torch's query for that. Other native code does not end the kept imports."""
    folder = gpu_rank.folder / "site-packages"
    compile_library(folder / "libcuda.so.1", LIBCUDA, "-Wl,-soname,libcuda.so.1")
    link = ("-Wl,--no-as-needed", folder / "libcuda.so.1", f"-Wl,-rpath,{folder}")
    for name, options in {"linked": link, "unlinked": ()}.items():
        (folder / name).mkdir()
        compile_library(folder / name / "native.so", EXTENSION, *options)
    (folder / "damaged.so").write_bytes((folder / "linked/native.so").read_bytes()[:40])
    library = f"import contextlib, ctypes; from torch import _C, cuda; {QUERY}\n{line}\n"
    library += "seen = bool(_C.visible); print('imported x')"
    gpu_rank.begin("import torch; from library import seen; open('out', 'w'); torch.cuda.init()", library)
    assert gpu_rank.trains()[2] == gpu_rank.restart()[2] == started
    assert len(gpu_rank.lines("imported")) == 1 + started


def test_a_copy_in_which_torch_refuses_cuda_is_not_kept(gpu_rank):
    gpu_rank.begin("import torch, library", "import torch; torch._C.guard()")
    gpu_rank.trains()
    assert (gpu_rank.record.keeper, gpu_rank.record.cold["code"]) == (0, "warm.cuda")


def test_another_thread_finds_nvml_started(gpu_rank):
    library = "import pynvml, concurrent.futures as f; pynvml.nvmlInit()\n"
    library += "seen = f.ThreadPoolExecutor().submit(pynvml._nvmlGetFunctionPointer, '').result()"
    gpu_rank.begin("import torch; from library import seen", library)
    assert gpu_rank.trains()[2] == 1
