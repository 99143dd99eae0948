"""What people are told of the exporter of a node's figures: that the driver is silent, that the exporter has ended."""

import socket
import threading
import time

from ciuic.agent.diagnostics import exporter
from ciuic.agent.diagnostics.exporter import Samples, watch
from tests.waiting import wait_for


def test_a_driver_that_does_not_answer_is_said_once_and_its_answer_too(monkeypatch):
    said = []
    monkeypatch.setattr(exporter, "_PERIOD_S", 0.01)
    samples, over = Samples(), threading.Event()
    sampling = threading.Thread(target=over.wait)
    sampling.start()
    watching = threading.Thread(target=watch, args=(samples, sampling, said.append))
    watching.start()
    samples.asked_at = time.monotonic() - 11
    wait_for(lambda: said, what="a word on the silence")
    samples.asked_at = time.monotonic()
    wait_for(lambda: len(said) > 1, what="a word on the answer")
    over.set()
    watching.join(20)
    assert "has not answered for 10 s" in said[0]
    assert said[1:] == ["the GPU driver answers again"]


def test_a_port_that_is_taken_is_told(held):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        trial, _ = held(1, node={"metrics_port": port})
        wait_for(
            lambda: "metrics: the exporter has ended (OSError: [Errno 98] Address" in trial.log(),
            60,
            "the word",
        )
