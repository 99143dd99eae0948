"""The supervisor's own log: lines on stderr or in a file, with the time unless the journal of systemd adds it."""

import faulthandler
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from pathlib import Path

from ciuic.messages import Message, localize
from ciuic.system import nfs
from ciuic.system.errors import plainly

_FILE_BYTES = 5_000_000


class _LogFile(RotatingFileHandler):
    """FILE and its predecessor FILE.1. stderr follows it, so that it also holds errors and stacks."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, maxBytes=_FILE_BYTES, backupCount=1, encoding="utf-8", errors="replace")
        if path.stat().st_size >= _FILE_BYTES:  # starts that fail write to stderr only
            self.doRollover()

    def _open(self) -> TextIOWrapper:
        private = partial(nfs.open_shared, mode=0o600)
        stream = open(self.baseFilename, "a", encoding=self.encoding, errors=self.errors, opener=private)  # noqa: SIM115
        os.dup2(stream.fileno(), 2)
        return stream


def line_log(lang: str = "en", file: Path | None = None) -> Callable[[str], None]:
    """A function that writes one line in `lang`. Also: a stack on stderr when systemd aborts us for being silent."""
    faulthandler.enable()
    handler: logging.Handler = logging.StreamHandler(sys.stderr)
    try:
        handler = _LogFile(file) if file else handler
    except OSError as error:  # on a full disk the supervisor must still start and send alerts
        sys.stderr.write(localize(Message("unit.log_unusable", error=plainly(error)), lang) + "\n")
    timed = file or "JOURNAL_STREAM" not in os.environ
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s" if timed else "%(message)s"))
    log = logging.getLogger("ciuic.supervisor")
    log.handlers = [handler]
    log.propagate = False
    log.setLevel(logging.INFO)
    return lambda text: log.info("%s", localize(text, lang).replace("\n", " | "))
