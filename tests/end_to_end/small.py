"""Overrides that make the shipped CPU recipes cheap enough for tests."""

import json
from pathlib import Path

SMALL = (
    "model.hidden_size=32",
    "model.intermediate_size=64",
    "model.moe_intermediate_size=16",
    "model.layers=2",
    "model.q_lora_rank=16",
    "model.kv_lora_rank=16",
    "model.routed_experts=4",
    "batch.sequence_length=32",
    "batch.micro_batch_size=8",
    "data.evaluate_samples=8",
)


def small(corpus: Path, folder: Path) -> tuple[str, ...]:
    """A smaller model on the fixed test corpus, at a pace at which faults can be aimed."""
    return (*SMALL, f"data.path={json.dumps(str(corpus))}", injected("paced", folder))


def injected(module: str, folder: Path, *paths: Path) -> str:
    """The override under which the fork server imports `module` of this folder or of `paths` before it forks any rank."""
    folder /= module
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(
        "import sys\n"
        "if 'ciuic.trainer.preload' in sys.orig_argv:\n"
        f"    sys.path.extend({list(map(str, (Path(__file__).parent, *paths)))!r})\n"
        f"    import {module}\n"
    )
    return f"job.environment.PYTHONPATH={json.dumps(str(folder))}"
