"""What the fork server imports before it forks workers."""

from ciuic.trainer.libraries import assembly, deepspeed, torch, transformers

# isort: split
from ciuic.trainer import main  # a worker forked after an upgrade in place must not mix two versions

__all__ = ["assembly", "deepspeed", "main", "torch", "transformers"]
