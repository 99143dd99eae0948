"""Submits a run's jobs to Slurm, a platform or this machine, and follows them there."""
