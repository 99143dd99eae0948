"""The public names for programs that load a recipe or read a run. Every other module of `ciuic` is internal."""

from ciuic.config import ConfigError, load
from ciuic.formats.checkpoints.manifest import directories, examine
from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.metrics import merged

__all__ = ["ConfigError", "JournalReader", "RunDir", "directories", "examine", "fold", "load", "merged"]
