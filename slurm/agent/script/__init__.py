"""Holds only `shim.py`, which running jobs call by this path. The rest is in `_custom.script`."""
