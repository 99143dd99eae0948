"""Batch jobs that run one script or command: reading sbatch scripts, and the job that wraps them."""
