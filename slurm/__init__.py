"""Job submission, node tuning and the node agent."""

from contract.compat.finder import install

install()
