"""Files, mounts, processes and secrets of this machine, and this installation."""
