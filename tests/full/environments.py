"""The Pythons of users' programs, without ciuic. A test finds each in the variable CIUIC_NAME_PYTHON."""

import sys
from pathlib import Path

from tests.cluster.site.build import require
from tests.driver.build import build_part, packages, pip_install, run
from tests.install.pins import CONSTRAINTS, pinned

# From conda-forge. On Python 3.14, the import of DeepSpeed 0.18.4 fails, and tokenizers 0.20 has no wheel.
OLDER_PYTHONS = {"old": "python=3.9", "factory": "python=3.13", "transformers4": "python=3.13"}
# A bare name has its version in constraints.txt. Those without an older Python see the packages of `torch`.
ENVIRONMENTS = {
    "torch": "torch numpy deepspeed ninja",
    "programs": "transformers tokenizers accelerate peft trl datasets lightning "
    "wandb==0.32.0 swanlab==0.10.7 hjson tomli-w",
    "transformers4": "transformers==4.46.3 accelerate==1.1.1 peft==0.13.2",
    # The newest that LLaMA-Factory's pyproject.toml and requirements/deepspeed.txt allow, as of October 2026.
    "factory": "transformers==5.8.0 accelerate==1.11.0 peft==0.18.1 deepspeed==0.18.4",
    # The same for the package ms-swift 4.6.0, and for DeepSpeed in its requirements/install_all.sh.
    "swift": "transformers==5.19.0 accelerate==1.16.0 peft==0.20.0 deepspeed==0.19.9",
    "torchtitan": "torchtitan==0.4.0 tokenizers",
    "ray": "ray[train]==2.61.0",
    "old": "torch==2.4.1 transformers==4.37.2 accelerate==0.27.2 numpy==1.26.4",
}


def requirements(name: str) -> list[str]:
    pins = {name: f"{name}=={version}" for name, version in pinned(CONSTRAINTS).items()}
    wanted = (
        ENVIRONMENTS[name] if name in {"torch", "old"} else f"{ENVIRONMENTS['torch']} {ENVIRONMENTS[name]}"
    )
    last = {word.partition("==")[0]: word for word in wanted.split()}  # its own pin replaces that of `torch`
    return [pins.get(word, word) for word in last.values()]


def install(home: Path) -> None:
    if python := OLDER_PYTHONS.get(home.name):
        require("micromamba")
        channel = ["--override-channels", "--channel", "conda-forge"]
        run("micromamba", "create", "--yes", "--prefix", home, *channel, python, "pip")
    else:
        run(sys.executable, "-m", "venv", home)
        if home.name != "torch":
            (packages(home) / "torch.pth").write_text(f"{packages(home.with_name('torch'))}\n")
    pip_install(home, "--no-cache-dir", "--no-compile", *requirements(home.name))


def build(cache: Path) -> dict[str, str]:
    """Builds what is missing or has other requirements, and returns the variables."""
    cache.mkdir(parents=True, exist_ok=True)
    for name in ENVIRONMENTS:
        python = OLDER_PYTHONS.get(name, sys.version)
        build_part(cache / name, install, " ".join([python, *requirements(name)]))
    return {f"CIUIC_{name.upper()}_PYTHON": str(cache / name / "bin/python") for name in ENVIRONMENTS}
