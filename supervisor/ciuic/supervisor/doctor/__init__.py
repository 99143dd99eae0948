"""`ciuic doctor`: checks of this machine, its Slurm and its file system, each with a fix."""
