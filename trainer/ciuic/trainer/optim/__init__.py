"""Optimizers, parameter groups, learning rates and gradient checks."""
