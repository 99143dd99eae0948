"""Compares a resumed training with the one that was saved."""
