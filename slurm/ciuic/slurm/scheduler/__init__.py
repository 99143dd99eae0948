"""Querying and cancelling jobs, on Slurm or on this machine."""
