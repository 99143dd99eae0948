"""DeepSpeed's operator at a start: loaded as it was built, whatever else is or is not there."""

import shutil
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.train

STEP = """
import os
import torch
from ciuic.trainer.ops import adamw
for os.environ["TORCH_EXTENSIONS_DIR"] in os.environ["PLACES"].split(":"):
    kind, extra = adamw(offloaded=True)
    weight = torch.nn.Parameter(torch.ones(8))
    optimizer = kind([weight], lr=0.1, weight_decay=0.0, **extra)
    weight.grad = torch.ones(8)
    optimizer.step()
    print(kind.__name__, round(float(weight.detach()[0]), 3))
"""


def test_an_operator_is_loaded_and_never_compiled_nor_waited_for(warm, tmp_path: Path) -> None:
    """Without compiler and ninja, beside the lock of a rank that was killed while it loaded; and one that is broken."""
    built = next((Path(sys.prefix) / "share/ciuic/torch_extensions").rglob("cpu_adam.so"), None)
    if built is None:
        pytest.skip("cpu_adam is not built: make setup")
    places = [tmp_path / name / "cpu_adam" for name in ("broken", "good")]
    for place in places:
        place.mkdir(parents=True)
        (place / "lock").touch()
    (places[0] / built.name).write_text("nothing that can be loaded")
    shutil.copyfile(built, places[1] / built.name)
    folders = ":".join(str(place.parent) for place in places)
    told = warm.python(STEP, tmp_path / "log", PATH=str(tmp_path), PLACES=folders)
    assert [line for line in told.splitlines() if line.endswith(" 0.9")] == [
        "AdamW 0.9",
        "DeepSpeedCPUAdam 0.9",
    ]
    assert f"{places[0] / built.name} does not fit the torch that is installed" in told
