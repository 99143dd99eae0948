"""The demo's text table of release 0.1.0, derived from the message catalog."""

from contract.messages import catalog

WORDS = {key: dict(entry) for key, entry in catalog("demo").items()}
