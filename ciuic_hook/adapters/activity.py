"""Released names that have moved."""

from ciuic_hook._runtime.activity import STEPPED, start
from ciuic_hook.adapters._torch import instrument

__all__ = ["STEPPED", "instrument", "start"]
