"""`slurm.chinese` of 0.1.0, derived from the catalog."""

from contract.compat.books import book

SUBMISSION = book("errors", "check", "submit", "scheduler", "dataset", "models")
