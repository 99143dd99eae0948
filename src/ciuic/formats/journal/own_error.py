"""Which failures a program brings about itself, so that neither another node nor another kind of start helps."""

from ciuic.formats.journal.events import Judged
from ciuic.states import Cause

# Not a fatal signal, a hang outside the loader, a lack of host memory or a failed write: a node or the storage may cause those.
_CAUSES = frozenset(
    {Cause.TRACEBACK, Cause.GPU_OOM, Cause.DATA, Cause.DATALOADER, Cause.CONFIG, Cause.IMPORT}
)
_ASSERTIONS = frozenset({"cuda-device-assert", "cuda-assert-line"})  # of the failure catalogue
LOADER_HANG = "hang|loader"  # a signature


def is_own_error(failure: Judged) -> bool:
    own = failure.cause in _CAUSES or failure.entry in _ASSERTIONS or failure.signature == LOADER_HANG
    return bool(failure.signature) and own
