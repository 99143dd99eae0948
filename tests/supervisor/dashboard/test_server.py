"""What many viewers cost: each its thread, and nobody else anything."""

import contextlib
import socket

import pytest

from ciuic.supervisor.dashboard import server
from ciuic.supervisor.dashboard.auth import Place
from ciuic.supervisor.dashboard.channel import Channel
from ciuic.supervisor.dashboard.publisher import DashboardPublisher
from tests.ports import free_port
from tests.supervisor.dashboard.scenes import TOKEN, ask, cookie
from tests.waiting import wait_for


class One:
    """In the painter's place: one picture for whatever is asked."""

    def __init__(self) -> None:
        self.one = Channel("boot")
        self.one.show({"number": 0}, 1.0, 1.0)

    def channel(self, run: str) -> Channel:
        return self.one

    def close(self) -> None:
        self.one.close()


@pytest.fixture
def served():
    place = Place(host="127.0.0.1", port=free_port(), token=TOKEN)
    publisher = One()
    made = server.Server(place, publisher)
    yield publisher.one, place.port
    made.close()


def follow(port: int, version: str) -> socket.socket:
    link = socket.create_connection(("127.0.0.1", port), timeout=30)
    link.sendall(f"GET /events?since={version} HTTP/1.1\r\nCookie: {cookie(port)}\r\n\r\n".encode())
    return link


def test_a_viewer_that_takes_nothing_holds_up_nobody(served) -> None:
    channel, port = served
    with contextlib.ExitStack() as held:
        for _ in range(20):
            held.enter_context(follow(port, "boot-1"))
        wait_for(lambda: channel.viewers == 20)
        quick = held.enter_context(follow(port, "boot-1"))
        came = b""
        for number in range(1, 40):  # more than any buffer on the way holds
            channel.show({"number": number, "much": "x" * 200_000 + str(number)}, 1.0, 1.0)
            while f'"number":{number},'.encode() not in came[-300_000:]:
                came += quick.recv(1 << 20)
        assert channel.viewers == 21


def test_one_more_than_can_be_served_is_told_so(served) -> None:
    channel, port = served
    with contextlib.ExitStack() as held:
        links = [held.enter_context(follow(port, "boot-1")) for _ in range(server._MOST_VIEWERS)]
        wait_for(lambda: channel.viewers == len(links))
        assert ask(port, "/events?since=boot-1")[0] == 503
        assert ask(port, "/picture")[0] == 200, "and it looks now and then"
    channel.show({"number": 1}, 2.0, 2.0)  # those that went are noticed when something is sent
    channel.show({"number": 2}, 3.0, 3.0)
    wait_for(lambda: channel.viewers == 0)


def test_a_supervisor_that_has_just_started_does_not_call_a_run_missing(root) -> None:
    publisher = DashboardPublisher(root, list, print)
    try:
        assert publisher.channel("t-1") is not None
        publisher.ticked()
        wait_for(lambda: publisher.channel("t-1") is None)
    finally:
        publisher.close()
