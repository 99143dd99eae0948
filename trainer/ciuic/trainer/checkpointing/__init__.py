"""Saving, committing and resuming checkpoints."""
