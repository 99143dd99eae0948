"""The shared-memory progress record. It is defined in `ciuic_progress`, which training scripts import too."""

from ciuic_progress import (
    MAGIC,
    SIZE,
    VARIABLE,
    NullPage,
    PageReading,
    Phase,
    WorkerPage,
    page_from_environment,
)

__all__ = [
    "MAGIC",
    "SIZE",
    "VARIABLE",
    "NullPage",
    "PageReading",
    "Phase",
    "WorkerPage",
    "page_from_environment",
]
