"""The translation tables of doctor, alert-test and simulate in 0.1.0, derived from the catalog."""

from contract.compat.books import book
from contract.messages import text
from supervisor.notify.probe import HINT_CODES
from supervisor.simulate.ledger import Loss


def _pair(code: str) -> tuple[str, str]:
    return text(code, "en"), text(code, "zh")


FINDINGS = book("network", "tune", "errors", "alert_test", "doctor")
HINTS = {error: _pair(code) for error, code in HINT_CODES.items()}
LOSSES = {loss.value: _pair(f"simulate.loss_{loss}") for loss in Loss}


def changed(what: str, lang: str) -> str:
    """A change of the sensitivity analysis in `lang`."""
    return book("simulate").told(what, lang or "en")
