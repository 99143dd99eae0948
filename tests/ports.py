"""Free TCP ports for servers that cannot bind port 0 and report what they got."""

import atexit
import contextlib
import random
import socket

# For environments that hold a bot's key: an alert without the mock's address fails on loopback.
NO_PROVIDERS = dict.fromkeys(("HTTPS_PROXY", "https_proxy"), "http://127.0.0.1:1")
_reservations = contextlib.ExitStack()
atexit.register(_reservations.close)


def free_port() -> int:
    """A port that stays free: it is below the kernel's ephemeral range, and no other test process is given it."""
    for port in random.SystemRandom().sample(range(12_000, 29_000), 1000):
        with contextlib.suppress(OSError), socket.socket() as probe:
            _reservations.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0ciuic-test-port-{port}")
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no free TCP port between 12000 and 29000")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        client.settimeout(1)
        return client.connect_ex(("127.0.0.1", port)) == 0
