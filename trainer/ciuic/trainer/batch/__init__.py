"""Adaptive batch sizes: a pure controller and its measurements."""
