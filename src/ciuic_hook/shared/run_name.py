"""The name under which a run keeps things outside its directory: shared memory, replicas, trackers, hidden folders.

An id that the user chose can be used again, or under another root. That run must not find this one's state.
"""

import os
import re

SUFFIX_FILE = "id-suffix"
SUFFIX = r"-\d{8}t\d{6}-[0-9a-f]{4}"


def unique_name(run_directory: "str | os.PathLike[str]") -> str:
    """The run's id, followed by a generated id's suffix if it was given with `--id`."""
    name = os.path.basename(run_directory)
    # A rank's container may hide the run directory. Its folder in shared memory has the same name.
    shared = os.path.basename(os.path.dirname(os.environ.get("CIUIC_RANKS", "")))
    if os.environ.get("CIUIC_RUN_DIR") == run_directory and re.fullmatch(
        f"{re.escape(name)}({SUFFIX})?", shared
    ):
        return shared
    try:
        with open(os.path.join(run_directory, SUFFIX_FILE), encoding="ascii") as file:
            return name + file.read().strip()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return name
