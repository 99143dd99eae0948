"""Operates the guests of `make test-hosts` by hand. Needs root, and the Python of the development environment.

    python -P tests/hosts/run.py up                        # server, login, n1, n2, n3
    python -P tests/hosts/run.py ssh alice@login [COMMAND]
    python -P tests/hosts/run.py power-off n2
    python -P tests/hosts/run.py boot n2
    python -P tests/hosts/run.py down
"""

import argparse
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # run by hand, with -P

from tests.cluster.site.build import SiteError
from tests.hosts.build import Image
from tests.hosts.cluster import ADDRESSES, CACHE, Hosts


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cache", type=Path, default=CACHE, help="the built files")
    parser.add_argument("--mirror", default="", help="Debian's archive (default: the one that apt uses)")
    parser.add_argument("--state", type=Path, default=CACHE / "state", help="disks and console logs")
    commands = parser.add_subparsers(dest="action", required=True)
    commands.add_parser("up")
    commands.add_parser("down")
    for name in ("boot", "power-off"):
        commands.add_parser(name).add_argument("guest", choices=ADDRESSES)
    ssh = commands.add_parser("ssh")
    logins = [f"{user}{guest}" for user in ("", "root@", "alice@") for guest in ADDRESSES]
    ssh.add_argument("login", choices=logins, metavar="[USER@]GUEST")
    ssh.add_argument("command", nargs=argparse.REMAINDER)
    return parser.parse_args()


def main() -> None:
    options = parse()
    hosts = Hosts(Image(options.cache, options.mirror), options.state)
    match options.action:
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
