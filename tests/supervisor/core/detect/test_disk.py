"""The agent's forecast as warnings."""

import pytest

from contract.messages import localize
from supervisor.core.detect._disk import disk_warnings
from supervisor.core.model.context import Look
from tests.supervisor.core.make import history, node, seen
from tests.supervisor.core.world import small_config

LATER = {
    "folder": "/out",
    "step": 30,
    "next": False,
    "free": 5 * 10**9,
    "size": 4 * 10**9,
    "needed": 12 * 10**9,
}


def warnings(*nodes):
    look = Look(observation=seen(*nodes), history=history(), config=small_config(), now=0.0)
    return {item.topic: item for item in disk_warnings(look)}


@pytest.mark.parametrize(
    ("facts", "standing"),
    [
        ({}, {"disk": False, "disk_later": False}),
        (LATER, {"disk": False, "disk_later": True}),
        (LATER | {"next": True}, {"disk": True}),
    ],
)
def test_what_is_raised_and_withdrawn(facts, standing):
    found = warnings(node(0, health={"disk": facts}), node(1))
    assert {topic: bool(item.reason) for topic, item in found.items()} == standing


def test_only_the_first_nodes_forecast_counts():
    assert not warnings(node(0), node(1, health={"disk": LATER}))


def test_the_warning_says_where_when_and_how_much():
    found = warnings(node(0, health={"disk": LATER}))["disk_later"]
    assert found.reason == (
        "the save at step 30 will fail: /out has 5 GB free, a checkpoint takes 4 GB, and the remaining saves need 12 GB"
    )
    assert found.advice.startswith("Free 7 GB")
    assert localize(found.reason, "zh").startswith("第 30 步的保存将会失败")
