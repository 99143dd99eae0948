"""File formats, settings and messages shared by the supervisor, the agents and the trainer."""

from contract.compat.finder import install

install()
