"""The low-priority process that replicates the newest checkpoint and exits."""
