"""Runs tests/hosts on new guests, or operates guests by hand. Needs root, and the Python of the development environment.

python -P tests/hosts/run.py test [PYTEST ARGUMENTS]   # with --reuse, on the guests of `up`
python -P tests/hosts/run.py up                        # server, login, n1, n2, n3
python -P tests/hosts/run.py ssh alice@login [COMMAND]
python -P tests/hosts/run.py power-off n2
python -P tests/hosts/run.py boot n2
python -P tests/hosts/run.py down
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # run by hand, with -P

from tests.cluster.site.build import SiteError
from tests.hosts.build import Image
from tests.hosts.cluster import ADDRESSES, CACHE, CACHE_VARIABLE, CHECKOUT, STATE_VARIABLE, Hosts, running


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cache", type=Path, default=CACHE, help="the built files")
    parser.add_argument("--mirror", default="", help="Debian's archive (default: the one that apt uses)")
    parser.add_argument("--state", type=Path, help="disks and console logs (default: CACHE/state)")
    commands = parser.add_subparsers(dest="action", required=True)
    test = commands.add_parser("test", allow_abbrev=False)
    test.add_argument("--reuse", action="store_true", help="use the guests that are up, and leave them up")
    commands.add_parser("up")
    commands.add_parser("down")
    for name in ("boot", "power-off"):
        commands.add_parser(name).add_argument("guest", choices=ADDRESSES)
    ssh = commands.add_parser("ssh")
    logins = [f"{user}{guest}" for user in ("", "root@", "alice@") for guest in ADDRESSES]
    ssh.add_argument("login", choices=logins, metavar="[USER@]GUEST")
    ssh.add_argument("command", nargs=argparse.REMAINDER)
    options, rest = parser.parse_known_args()
    options.pytest = rest
    if options.pytest and options.action != "test":
        parser.error(f"unrecognized arguments: {' '.join(options.pytest)}")
    return options


def run_tests(image: Image, state: Path | None, arguments: list[str]) -> int:
    with running(image, state) as hosts:
        variables = {CACHE_VARIABLE: str(image.directory), STATE_VARIABLE: str(hosts.state)}
        pytest = [sys.executable, "-P", "-m", "pytest", "-o", "testpaths=tests/hosts", *arguments]
        return subprocess.call(pytest, cwd=CHECKOUT, env=os.environ | variables)


def main() -> None:
    options = parse()
    hosts = Hosts(Image(options.cache, options.mirror), options.state or options.cache / "state")
    match options.action:
        case "test":
            sys.exit(run_tests(hosts.image, hosts.state if options.reuse else None, options.pytest))
        case "up":
            hosts.up()
        case "down":
            hosts.down()
        case "boot":
            hosts.boot(options.guest)
        case "power-off":
            hosts.power_off(options.guest)
        case "ssh":
            user, _, guest = options.login.rpartition("@")
            command = [*hosts.ssh(guest, user or "root"), *options.command]
            os.execvp(command[0], command)


if __name__ == "__main__":
    try:
        main()
    except SiteError as error:
        sys.exit(f"hosts: {error}")
