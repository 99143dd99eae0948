"""The callback for Hugging Face's `Trainer`, as defined in `ciuic_progress`."""

from ciuic_progress import Progress

__all__ = ["Progress"]
