"""Builds what the programs run in: virtual environments and an Apptainer image, all without ciuic."""

import ctypes
import os
import re
import shutil
import subprocess
from importlib.metadata import version
from pathlib import Path

# Debian's: the image needs it, and some of the programs have no builds for later versions.
_PYTHON = "/usr/bin/python3"
PACKAGES = {
    "main": ("transformers", "accelerate", "trl", "sentence-transformers", "lightning", "deepspeed", "ninja"),
    "swift": ("ms-swift", "deepspeed", "ninja"),
    "factory": ("llamafactory",),
    "coder": ("transformers==4.35.0", "accelerate==0.24.1", "deepspeed", "datasets", "pyarrow<21", "ninja"),
    "ray": ("ray[train]",),
}
_HELPERS = ("datasets", "pyarrow<21", "ninja")
_CLONE_NEWNET = 0x40000000
_SCRIPTS = Path(__file__).with_name("scripts")


def virtual_environment(cache: Path, name: str) -> Path:
    """The environment, with the torch release that ciuic is tested with."""
    home = cache / name
    if not (home / "installed").exists():
        subprocess.run([_PYTHON, "-m", "venv", home], check=True)
        torch = f"torch=={version('torch').partition('+')[0]}"
        subprocess.run([home / "bin/pip", "install", "-q", torch, *PACKAGES[name]], check=True)
        if name == "factory":  # PyPI's builds of these need CUDA; LLaMA-Factory imports the second regardless
            subprocess.run([home / "bin/pip", "uninstall", "-qy", "torchvision", "torchaudio"], check=True)
            (next(home.glob("lib/*/site-packages")) / "torchaudio.py").touch()
        (home / "installed").touch()
    return home


def versions(cache: Path, name: str) -> str:
    program = "import sys, importlib.metadata as m; [print(n, m.version(n)) for n in sys.argv[1:]]"
    names = [re.split(r"[=\[]", package)[0] for package in PACKAGES[name] if package not in _HELPERS]
    command = [cache / name / "bin/python", "-c", program, *names]
    return ", ".join(subprocess.check_output(command, text=True).splitlines())


def make_inputs(cache: Path) -> None:
    """A tiny model and data, written with the programs' own transformers."""
    inputs = cache / "inputs"
    if not (inputs / "other/text.txt").exists():
        inputs.mkdir(exist_ok=True)
        python = virtual_environment(cache, "main") / "bin/python"
        subprocess.run([python, _SCRIPTS / "make_model.py"], cwd=inputs, check=True)


def project(cache: Path, folder: Path) -> None:
    """A user's project in `folder`: scripts, model and data."""
    shutil.copytree(cache / "inputs", folder)
    shutil.copytree(_SCRIPTS, folder, dirs_exist_ok=True)


def leave_network() -> None:
    """Move this process and its later children into a network namespace that has only the loopback device."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(f"no network namespace: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Slurm resolves no address on a host that has only 127.0.0.1.
    subprocess.run(["ip", "address", "add", "127.0.0.2/8", "dev", "lo"], check=True)


def image(cache: Path) -> Path:
    """A Debian image with the packages of the main environment. Needs mmdebstrap."""
    target, tree = cache / "trainer.sif", cache / "image"
    if target.exists():
        return target
    shutil.rmtree(tree, ignore_errors=True)
    python = Path(_PYTHON).resolve().name
    release = subprocess.check_output(["sh", "-c", ". /etc/os-release; echo $VERSION_CODENAME"], text=True)
    packages = f"--include=bash,{python},python-is-python3,libstdc++6"
    subprocess.run(
        ["mmdebstrap", "--quiet", "--variant=essential", packages, release.strip(), tree], check=True
    )
    installed = virtual_environment(cache, "main") / f"lib/{python}/site-packages"
    shutil.copytree(installed, tree / f"usr/local/lib/{python}/dist-packages", dirs_exist_ok=True)
    torchrun = tree / "usr/local/bin/torchrun"
    torchrun.write_text("#!/usr/bin/python\nfrom torch.distributed.run import main\nmain()\n")
    torchrun.chmod(0o755)
    uncompressed = ("--mksquashfs-args", "-noI -noD -noF")
    subprocess.run(["apptainer", "--quiet", "build", *uncompressed, target, tree], check=True)
    shutil.rmtree(tree)
    return target
