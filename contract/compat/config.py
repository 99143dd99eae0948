"""The configuration's message tables of 0.1.0, derived from the catalog."""

from contract.compat.books import book
from contract.config.amend import IMMUTABLE
from contract.config.deepspeed_json.keys import NOT_PASSED, REPLACED, why_not_passed
from contract.messages import Message

PROBLEMS = book("errors", "validation", "config", "deepspeed", "dataset", "models")
HOT = book("errors", "live_settings")
FIXED = {key: Message(code) for key, code in IMMUTABLE.items()}
ELSEWHERE = {key: REPLACED.get(key) or f"nothing: {why_not_passed(key)}" for key in sorted(NOT_PASSED)}
