"""Wrappers for released names that the current code no longer uses."""
