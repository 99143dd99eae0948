"""Whether the installed torch can run on this machine's NVIDIA driver. torch is not imported.

python -P -m ciuic.system.cuda_version      # one line of JSON: the torch build and the driver that this process finds
"""

import ast
import ctypes
import json
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path

import pynvml

from ciuic.messages import Message
from ciuic.system.installation import module_command

# The oldest driver for each major version. Within one, any build runs on it (minor version compatibility).
_OLDEST_DRIVER = {11: 450, 12: 525, 13: 580}
# cuInit's results when libcuda does not suit the kernel module, or forward compatibility does not cover the GPU.
_LIBRARY_REFUSED = (803, 804)
_KERNEL_MODULE = Path("/proc/driver/nvidia/version")
_LIMIT_S = 20.0


@dataclass(frozen=True, kw_only=True)
class TorchBuild:
    """`cuda` is a version such as "13.0", empty for a build without CUDA. `other_gpus`: built for ROCm or XPU."""

    version: str
    cuda: str = ""
    other_gpus: bool = False


@dataclass(frozen=True, kw_only=True)
class Driver:
    """`cuda`: the newest version that it supports. `release`: of the kernel module, empty if unknown.

    `library`: the loaded libcuda if it is from another release, as forward compatibility libraries are.
    `refused`: cuInit's error if that library does not work here.
    """

    cuda: str
    release: str = ""
    library: str = ""
    refused: int = 0


@dataclass(frozen=True, kw_only=True)
class CudaSeen:
    """None for what is absent or did not answer."""

    torch: TorchBuild | None = None
    driver: Driver | None = None


@dataclass(frozen=True, kw_only=True)
class Mismatch:
    """Why torch cannot use the GPUs. `everywhere`: the installation is at fault, so no other node would do."""

    what: str
    fix: str
    everywhere: bool = False

    @property
    def message(self) -> str:
        return Message("cuda.mismatch", what=self.what, fix=self.fix)


def measure_cuda(environment: Mapping[str, str] | None = None, seconds: float = _LIMIT_S) -> CudaSeen:
    """What a worker with this complete environment would find; by default, with that of this process.

    Asked in a child process, because the loader reads LD_LIBRARY_PATH only at start and a driver may hang.
    """
    try:
        done = subprocess.run(
            module_command("ciuic.system.cuda_version"),
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=seconds,
            check=True,
        )
        found = json.loads(done.stdout.splitlines()[-1])
    except (OSError, subprocess.SubprocessError, ValueError, IndexError):
        return CudaSeen(torch=installed_torch())
    return CudaSeen(
        torch=TorchBuild(**found["torch"]) if found["torch"] else None,
        driver=Driver(**found["driver"]) if found["driver"] else None,
    )


def judge_cuda(seen: CudaSeen) -> Mismatch | None:
    """What keeps torch from using the GPUs of a job that wants them. What is unknown is no mismatch."""
    torch, driver = seen.torch, seen.driver
    if torch is None or torch.other_gpus:
        return None
    if not torch.cuda:
        what = Message("cuda.cpu_build", version=torch.version)
        return Mismatch(what=what, fix=Message("cuda.cpu_build_fix"), everywhere=True)
    if driver is None:
        return None
    release = driver.release or "?"
    if driver.refused:
        what = Message("cuda.library_refused", library=driver.library, release=release, code=driver.refused)
        return Mismatch(what=what, fix=Message("cuda.library_refused_fix"))
    needed, supported = _major(torch.cuda), _major(driver.cuda)
    if supported >= needed:
        return None
    what = Message(
        "cuda.driver_old", version=torch.version, cuda=torch.cuda, release=release, supported=driver.cuda
    )
    newer = (
        Message("cuda.driver_release", release=_OLDEST_DRIVER[needed])
        if needed in _OLDEST_DRIVER
        else Message("cuda.driver_for", major=needed)
    )
    package = "cuda-compat-" + "-".join(torch.cuda.split(".")[:2])
    upgrade = Message("cuda.upgrade_fix", driver=newer, package=package)
    return Mismatch(what=what, fix=Message("cuda.cuda12_fix", other=upgrade) if supported == 12 else upgrade)


def installed_torch() -> TorchBuild | None:
    """Read from torch/version.py: the version of a wheel from PyPI does not name its CUDA version."""
    try:
        spec = find_spec("torch")
        if spec is None or spec.origin is None:
            return None
        source = ast.parse(Path(spec.origin).with_name("version.py").read_bytes())
    except (OSError, SyntaxError, ValueError):
        return None
    values: dict[str, object] = {}
    for line in source.body:
        match line:
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=value))
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=value))
            ):
                values[name] = value
    if "cuda" not in values:
        return None
    return TorchBuild(
        version=str(values.get("__version__", "?")),
        cuda=str(values["cuda"] or ""),
        other_gpus=bool(values.get("hip") or values.get("xpu")),
    )


def _driver() -> Driver | None:
    """Ask the libcuda that torch would load, which may be newer than the kernel module; failing that, NVML."""
    release = _kernel_release()
    version = ctypes.c_int()
    try:
        cuda = ctypes.CDLL("libcuda.so.1")
        if cuda.cuDriverGetVersion(ctypes.byref(version)) or not version.value:  # the toolkit's stub
            return _driver_by_nvml(release)
    except (OSError, AttributeError):
        return _driver_by_nvml(release)
    maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace")
    loaded = re.search(r"/.*/libcuda\.so\.(\d+\.[\d.]+)$", maps, re.MULTILINE)
    if loaded is None or loaded[1] == release:
        return Driver(cuda=_dotted(version.value), release=release)
    result = cuda.cuInit(0)  # takes seconds, so only for a library that may not suit the kernel module
    refused = result if result in _LIBRARY_REFUSED else 0
    return Driver(cuda=_dotted(version.value), release=release, library=loaded[0], refused=refused)


def _driver_by_nvml(release: str) -> Driver | None:
    try:
        pynvml.nvmlInit()
        return Driver(cuda=_dotted(pynvml.nvmlSystemGetCudaDriverVersion()), release=release)
    except pynvml.NVMLError:
        return None


def _kernel_release() -> str:
    try:
        found = re.search(r"\d+\.\d[\d.]*", _KERNEL_MODULE.read_text(encoding="utf-8"))
    except OSError:
        return ""
    return found[0] if found else ""


def _dotted(number: int) -> str:
    """12040 is 12.4."""
    return f"{number // 1000}.{number % 1000 // 10}"


def _major(version: str) -> int:
    return int(version.partition(".")[0])


if __name__ == "__main__":
    sys.stdout.write(json.dumps(asdict(CudaSeen(torch=installed_torch(), driver=_driver()))) + "\n")
