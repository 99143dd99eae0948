"""Builds the environments and the stand-in driver. Each finished part is kept for the next run."""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.cluster.site.build import PYTHON, SiteError

CACHE = Path(__file__).resolve().parents[2] / "build" / "driver"
INSIDE = "TEST_DRIVER"  # names the cache
SOURCES = Path(__file__).with_name("standin")
# The frameworks' pins conflict, so there are several environments. All see the packages of the first.
ENVIRONMENTS = {
    # nvcc brings some of the headers, and DeepSpeed asks for its version.
    "torch": "torch==2.14.1 torchvision==0.29.1 cuda-toolkit[nvcc]==13.0.3 nvidia-ml-py==13.615.71 "
    "deepspeed==0.20.4 torchao==0.18.0 bitsandbytes==0.51.0",
    "main": "transformers==5.27.1 accelerate==1.16.0 peft==0.22.0 trl==1.21.1 datasets==5.3.0 lightning==2.6.6",
    "factory": "llamafactory==0.9.5 transformers==5.6.0 accelerate==1.11.0 peft==0.18.1 trl==0.24.0 "
    "datasets==4.0.0 torchaudio==2.11.0",
    "swift": "ms-swift==4.6.0 transformers==5.19.0 accelerate==1.16.0 peft==0.20.0 trl==0.29.1 datasets==4.8.4",
    "fla": "fla-core==0.6.2",
}
LIBRARIES = {"libcuda.so.1": "cuda.c", "libnvidia-ml.so.1": "nvml.c", "runtime.so": "runtime.c"}
OFFLINE = ("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "USE_HF")


class Cache:
    """Unlike the site's `Builder`, it needs neither root nor Debian's tools."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory.resolve()
        self.driver = self.directory / "standin"
        self.cuda = packages(self.directory / "torch") / "nvidia" / "cu13"

    def variables(self, *environments: str) -> dict[str, str]:
        """What puts a command on the stand-in, with these environments first on PATH."""
        folders = [str(self.directory / name / "bin") for name in (*environments, "torch")]
        libraries = [str(self.driver), os.environ.get("LD_LIBRARY_PATH")]
        return dict.fromkeys(OFFLINE, "1") | {
            "PATH": os.pathsep.join([*folders, os.environ["PATH"]]),
            "LD_LIBRARY_PATH": os.pathsep.join(filter(None, libraries)),
            "LD_PRELOAD": str(self.driver / "runtime.so"),
            "CUDA_HOME": str(self.cuda),
            "TRITON_LIBCUDA_PATH": str(self.driver),
            "TRITON_CACHE_DIR": str(self.directory / "triton"),
            "GRADIO_ANALYTICS_ENABLED": "False",
            "GLOO_SOCKET_IFNAME": "lo",
        }

    def build(self, environments=tuple(ENVIRONMENTS)) -> None:
        if not shutil.which("gcc"):
            raise SiteError("gcc is missing: apt-get install gcc")
        self.directory.mkdir(parents=True, exist_ok=True)
        for name in ("torch", *environments):
            build_part(self.directory / name, self._install, f"{PYTHON} {ENVIRONMENTS[name]}")
        sources = [path.read_text() for path in sorted(SOURCES.iterdir())]
        build_part(self.driver, self._compile, "\n".join([ENVIRONMENTS["torch"], *sources]))

    def share_torch(self, home: Path) -> None:
        (packages(home) / "torch.pth").write_text(f"{packages(self.directory / 'torch')}\n")

    def _install(self, home: Path) -> None:
        run(sys.executable, "-m", "venv", home)
        if home.name != "torch":
            self.share_torch(home)
            torchrun = home / "bin/torchrun"
            torchrun.write_text('#!/bin/sh\nexec "${0%/*}/python" -m torch.distributed.run "$@"\n')
            torchrun.chmod(0o755)
        pip_install(home, *ENVIRONMENTS[home.name].split())

    def _compile(self, folder: Path) -> None:
        folder.mkdir()
        headers, stubs = self.cuda / "include", folder / "unsupported.c"
        declared = set(re.findall(r"CUresult\s+(cu\w+)", run("gcc", "-E", headers / "cuda.h")))
        stubs.write_text(
            "".join(f"__attribute__((weak)) int {name}() {{ return 801; }}\n" for name in declared)
        )
        for library, source in LIBRARIES.items():
            files = [SOURCES / source, *([stubs] if source == "cuda.c" else [])]
            options = ["-shared", "-fPIC", "-pthread", f"-I{headers}", f"-Wl,-Bsymbolic,-soname,{library}"]
            run("gcc", *options, "-o", folder / library, *files, "-ldl")
        (folder / "libcuda.so").symlink_to("libcuda.so.1")


def build_part(path: Path, make, inputs: str) -> None:
    """Calls `make(path)`, unless it has finished before with the same inputs."""
    stamp = path / "built"
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != inputs:
            print(f"building {path}", file=sys.stderr)
            shutil.rmtree(path, ignore_errors=True)
            make(path)
            stamp.write_text(inputs)


def packages(home: Path) -> Path:
    return home / "lib" / f"python{PYTHON}" / "site-packages"


def pip_install(home: Path, *arguments: str) -> None:
    # DeepSpeed's build imports from its own folder, which the Makefile's PYTHONSAFEPATH would forbid.
    run("env", "-u", "PYTHONSAFEPATH", home / "bin/pip", "install", *arguments)


def run(*command) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SiteError(f"{done.stderr[-3000:]}\nthis failed: {' '.join(map(str, command))}")
    return done.stdout
