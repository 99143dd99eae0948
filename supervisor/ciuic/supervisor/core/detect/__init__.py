"""Failure detection: from an observation to a verdict."""
