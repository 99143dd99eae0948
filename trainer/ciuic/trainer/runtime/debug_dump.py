"""Prepares a worker for stack dumps, which cost nothing until requested and work while it hangs.

Stacks on a signal come from C code, so that they appear also while another thread holds the interpreter.
"""

import faulthandler
import logging
import os
from pathlib import Path

from ciuic.formats.protocol.evidence import STACK_SIGNAL, STACKS
from ciuic_hook.shared.measuring.flight_recorder import offer
from ciuic_progress import VARIABLE

log = logging.getLogger(__name__)


def offer_evidence() -> None:
    """Be ready to be asked. Without an agent there is nobody who would."""
    page = os.environ.get(VARIABLE, "")
    if not page:
        return
    try:
        faulthandler.register(STACK_SIGNAL, file=Path(page + STACKS).open("w"), all_threads=True)  # noqa: SIM115
        offer(page)
    except OSError as error:
        log.warning("no evidence can be taken from here: %s", error)
