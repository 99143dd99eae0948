"""What the fork server imports before it forks workers."""

from trainer._libraries import assembly, deepspeed, torch, transformers

# isort: split
from trainer import main  # a worker forked after an upgrade in place must not mix two versions

__all__ = ["assembly", "deepspeed", "main", "torch", "transformers"]
