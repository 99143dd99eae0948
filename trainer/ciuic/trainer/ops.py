"""DeepSpeed's compiled operators: built once by `ciuic trainer build-ops`, never while a run starts.

`python -P -m ciuic.trainer.ops` builds what training can use into TORCH_EXTENSIONS_DIR. A start only loads what is there.
"""

import importlib.util
import logging
import os
import sys
from pathlib import Path
from typing import Any

import deepspeed
import torch

from ciuic.config.sections.optimizer import Optimizer
from ciuic.trainer.optim.elementwise import ELEMENTWISE
from ciuic.trainer.optim.muon import Muon

log = logging.getLogger(__name__)

# DeepSpeed compiles this one at the first init_distributed on CPU, and calls it only for inference. Leaving it
# out also leaves no shared memory of a killed worker behind.
_UNUSED = "deepspeed_shm_comm"
_OFFLOAD = "cpu_adam"


def never_compile_unused() -> None:
    """Tell DeepSpeed that the operator training has no use for is not available.

    Reading the table would have DeepSpeed fill it by running gcc and nvcc for every operator. It looks up only this one.
    """
    vars(deepspeed.ops).setdefault("__compatible_ops__", {})[_UNUSED] = False


def adamw(*, offloaded: bool) -> tuple[type, dict[str, Any]]:
    """(optimizer class, extra arguments) for AdamW where the update runs.

    Torch's fused kernel needs no compilation. When the update runs on the host beside a device, DeepSpeed's own
    kernel is faster, and is taken if it has been built.
    """
    if offloaded:
        if problem := take_built(_OFFLOAD):
            log.warning("%s (`ciuic trainer build-ops` builds it): using torch's AdamW", problem)
        else:
            return deepspeed.ops.adam.DeepSpeedCPUAdam, {"adamw_mode": True}
    return torch.optim.AdamW, {"fused": True}


def optimizer_for(wanted: Optimizer, *, offloaded: bool) -> tuple[type, dict[str, Any]]:
    """The same for whichever optimizer the recipe names."""
    if wanted.name in ELEMENTWISE:
        return ELEMENTWISE[wanted.name], {}
    if wanted.name == "adam":
        return torch.optim.Adam, {"fused": True}
    if wanted.name == "muon":  # its AdamW part is torch's, on the host too
        return Muon, {"momentum": wanted.muon_momentum, "fused": True}
    return adamw(offloaded=offloaded)


def take_built(name: str) -> str:
    """Load the operator as it was built, and have DeepSpeed use it. Returns why it cannot be used, "" when it can.

    Left to itself, DeepSpeed has ninja look at each start whether something is to be compiled, under a lock in the
    directory of the operator: an image is read-only, and a rank that is killed leaves the lock behind for ever.
    """
    root = os.environ.get("TORCH_EXTENSIONS_DIR", "")
    path = next(Path(root).rglob(f"{name}.so"), None) if root else None
    if path is None:
        return f"DeepSpeed's {name} is not built"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    try:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except ImportError as error:
        return f"{path} does not fit the torch that is installed ({error})"
    loaded: dict[str, Any] = deepspeed.ops.op_builder.CPUAdamBuilder()._loaded_ops  # noqa: SLF001 - has no other door
    loaded[name] = module
    return ""


def build() -> int:
    """Build what training can use; returns an exit code. Needs a C++ compiler."""
    if not os.environ.get("TORCH_EXTENSIONS_DIR"):
        print("set TORCH_EXTENSIONS_DIR to the directory that the runs will use", file=sys.stderr)  # noqa: T201
        return 2
    if not take_built(_OFFLOAD):
        return 0
    # Torch looks for ninja in PATH; it lies beside this interpreter.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    builder = deepspeed.ops.op_builder.CPUAdamBuilder()
    flags = builder.cxx_args
    builder.cxx_args = lambda: [flag for flag in flags() if flag != "-g"]  # debug symbols slow the build down
    builder.load(verbose=False)
    return 1 if take_built(_OFFLOAD) else 0


if __name__ == "__main__":
    sys.exit(build())
