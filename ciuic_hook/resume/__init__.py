"""Continues a restarted program from the newest complete checkpoint of its run."""

from ciuic_hook.startup import _await_frameworks


def install() -> None:
    """Wait for the frameworks; nothing else is imported before one of them is."""
    _await_frameworks()
