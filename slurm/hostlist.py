"""Slurm host lists. The code is in `contract`, because recipes use the same syntax."""

from contract.hostlist import expand

__all__ = ["expand"]
