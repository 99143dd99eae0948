"""Messages for people: a code with arguments, rendered in English or Chinese from `catalog/*.toml`."""

from ciuic.messages.encoding import restore_codes, with_codes
from ciuic.messages.message import Message, catalog, code_of, join, localize, text

__all__ = ["Message", "catalog", "code_of", "join", "localize", "restore_codes", "text", "with_codes"]
