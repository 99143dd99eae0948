"""Finds, protects and restores the checkpoints of a custom script."""
