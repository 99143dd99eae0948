"""code.json: the hashes of a run's code since its submission or the last `ciuic resume`, which removes the file."""

import json
from collections.abc import Mapping

from ciuic.formats.layout import RunDir
from ciuic.system import files

VERSION = 1
EDITED = (
    "edited"  # in a heartbeat's health: `files`, the first few, and their `count`. The node does not start
)


def write_code(run: RunDir, hashes: Mapping[str, str]) -> None:
    data = json.dumps({"version": VERSION, "files": hashes})  # escaped: a path need not be UTF-8
    files.replace_file(run.code, data.encode())


def read_code(run: RunDir) -> dict[str, str]:
    """By path; empty if nothing is recorded.

    Raises:
        ValueError: the file is damaged.
    """
    return dict((files.read_json(run.code) or {}).get("files", {}))
