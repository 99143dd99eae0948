"""A supervisor that counts its iterations and is forked from a server, like the commands of tests/commands.py."""

import atexit
import json
import runpy
import sys
from functools import cache
from pathlib import Path

from tests import commands
from tests.forks import Forks
from tests.harness.counting import count_into


class ForkedSupervisor(commands.Command):
    def __init__(self, *options: str, env: dict[str, str], log: Path, iterations: Path):
        log.touch()
        self.args = ["ciuic", "supervise", *options]
        request = {"command": self.args, "env": env, "cwd": Path.cwd(), "output": [log, log]}
        self._run = _server().start(json.dumps(request, default=str), str(iterations))
        self.pid, self.returncode = self._run.pid, None


@cache
def _server() -> Forks:
    server = Forks(Path(__file__))
    atexit.register(server.__exit__)
    return server


if __name__ == "__main__":
    count_into(Path(sys.argv.pop()))
if __name__ in {"imported", "__main__"}:  # in the server, and in its child
    runpy.run_path(commands.__file__, run_name=__name__)
