"""I/O around the pure core: observing run directories and Slurm, and executing actions."""
