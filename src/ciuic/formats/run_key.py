"""The secret that a run's nodes share."""

import secrets

from ciuic.formats.layout import RunDir
from ciuic.system import files

_SIZE = 32


def run_key(run: RunDir) -> bytes:
    """The run's key, created by whoever asks first."""
    if not run.snapshot_key.exists():
        files.create_file(run.snapshot_key, secrets.token_bytes(_SIZE), mode=0o600)
    key = files.read_bytes(run.snapshot_key) or b""
    if len(key) != _SIZE:
        raise OSError(f"{run.snapshot_key} is damaged; delete it")
    return key
