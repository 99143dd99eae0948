"""The request to save and exit (SIGUSR1), as defined in `ciuic_progress`."""

from ciuic_progress import StopFlag

__all__ = ["StopFlag"]
