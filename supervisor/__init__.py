"""The supervisor, which monitors runs, restarts failed ones and sends alerts."""

from contract.compat.finder import install

install()
