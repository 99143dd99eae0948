"""Which failures a program brings about itself, so that neither another node nor another kind of start helps."""

from contract.journaling.events import Judged
from contract.states import Cause

# Not a fatal signal, a hang, a lack of host memory or a failed write: a node or the storage may cause those.
_CAUSES = frozenset(
    {Cause.TRACEBACK, Cause.GPU_OOM, Cause.DATA, Cause.DATALOADER, Cause.CONFIG, Cause.IMPORT}
)
_ASSERTIONS = frozenset({"cuda-device-assert", "cuda-assert-line"})  # of the failure catalogue


def is_own_error(failure: Judged) -> bool:
    return bool(failure.signature) and (failure.cause in _CAUSES or failure.entry in _ASSERTIONS)
