"""What cron or scrontab runs every minute: becomes the supervisor, or exits silently if there is one.

python -P -m ciuic.supervisor.service.cron_start ROOT LOG ENVIRONMENT_FILE SCRIPT
"""

import contextlib
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from ciuic.formats.layout import Root
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.system import files
from ciuic.system.installation import module_command


def variables(text: str) -> dict[str, str]:
    """The NAME=VALUE lines of an environment file. As in systemd, quotes are optional and nothing is expanded."""
    lines = re.findall(r"""(?m)^[ \t]*([A-Za-z_]\w*)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t\r]*$""", text)
    return {name: value for name, _, value in lines}


def main(arguments: Sequence[str]) -> None:
    root, log, secrets, script = map(Path, arguments)
    if current_holder(Root(path=root)) is not None:
        return
    # On a full disk a supervisor runs without the root's lock. This one keeps cron from adding another each minute.
    lock = files.FileLock(script)
    with contextlib.suppress(OSError):  # no flock in the home directory
        if not lock.acquire():
            return
        os.set_inheritable(lock.fileno(), True)
    environment = os.environ | variables(os.fsdecode(files.read_bytes(secrets) or b""))
    command = module_command("ciuic", "supervise", "--root", root, "--log", log)
    os.execve(command[0], command, environment)  # noqa: S606


if __name__ == "__main__":
    main(sys.argv[1:])
