"""Checks a resume against what was recorded with the save, for scripts and the built-in trainer."""
