"""The Pythons of users' programs, without ciuic. A test finds each in the variable CIUIC_NAME_PYTHON."""

import sys
from pathlib import Path

from tests.cluster.site.build import require
from tests.driver.build import build_part, packages, pip_install, run
from tests.install.pins import CONSTRAINTS, pinned

OLD_PYTHON = "python=3.9"
# A bare name has its version in constraints.txt. All but `old` see the packages of `torch`.
ENVIRONMENTS = {
    "torch": "torch numpy deepspeed ninja",
    "programs": "transformers tokenizers accelerate peft trl datasets lightning "
    "wandb==0.32.0 swanlab==0.10.7 hjson tomli-w",
    "transformers4": "transformers==4.46.3 accelerate==1.1.1 peft==0.13.2",
    "torchtitan": "torchtitan==0.4.0 tokenizers",
    "ray": "ray[train]==2.61.0",
    "old": "torch==2.4.1 transformers==4.37.2 accelerate==0.27.2 numpy==1.26.4",
}


def requirements(name: str) -> list[str]:
    pins = {name: f"{name}=={version}" for name, version in pinned(CONSTRAINTS).items()}
    wanted = (
        ENVIRONMENTS[name] if name in {"torch", "old"} else f"{ENVIRONMENTS['torch']} {ENVIRONMENTS[name]}"
    )
    return [pins.get(word, word) for word in wanted.split()]


def install(home: Path) -> None:
    if home.name == "old":
        require("micromamba")
        channel = ["--override-channels", "--channel", "conda-forge"]
        run("micromamba", "create", "--yes", "--prefix", home, *channel, OLD_PYTHON, "pip")
    else:
        run(sys.executable, "-m", "venv", home)
        if home.name != "torch":
            (packages(home) / "torch.pth").write_text(f"{packages(home.with_name('torch'))}\n")
    pip_install(home, "--no-cache-dir", "--no-compile", *requirements(home.name))


def build(cache: Path) -> dict[str, str]:
    """Builds what is missing or has other requirements, and returns the variables."""
    cache.mkdir(parents=True, exist_ok=True)
    for name in ENVIRONMENTS:
        python = OLD_PYTHON if name == "old" else sys.version
        build_part(cache / name, install, " ".join([python, *requirements(name)]))
    return {f"CIUIC_{name.upper()}_PYTHON": str(cache / name / "bin/python") for name in ENVIRONMENTS}
