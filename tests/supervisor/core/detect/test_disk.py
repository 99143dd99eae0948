"""The agent's forecast as warnings."""

import pytest

from ciuic.formats.journal.warnings import Warned
from ciuic.messages import localize
from ciuic.states import Cause
from ciuic.supervisor.core.detect.disk import disk_warnings
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model.context import JudgeInput
from ciuic.supervisor.core.model.observation import LogLine, ResumeFacts
from tests.supervisor.core.make import NOW, exit_of, history, node, seen, worker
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
    look = JudgeInput(observation=seen(*nodes), history=history(), config=small_config(), now=0.0)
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


def test_small_sizes_have_a_fitting_unit():
    small = LATER | {"free": 0, "size": 89_300, "needed": 2_500_000}
    found = warnings(node(0, health={"disk": small}))["disk_later"]
    assert "has 0 B free, a checkpoint takes 89.3 kB, and the remaining saves need 2.5 MB" in found.reason
    assert found.advice.startswith("Free 2.5 MB")


def test_the_warning_says_where_when_and_how_much():
    found = warnings(node(0, health={"disk": LATER}))["disk_later"]
    assert found.reason == (
        "the save at step 30 will fail: /out has 5.0 GB free, a checkpoint takes 4.0 GB, "
        "and the remaining saves need 12.0 GB"
    )
    assert found.advice.startswith("Free 7.0 GB")
    assert localize(found.reason, "zh").startswith("第 30 步的保存将会失败")


@pytest.mark.parametrize(
    ("entry", "error", "explained"),
    [
        ("checkpoint-write-failed", "RuntimeError: unexpected pos 1472 vs 1364", True),
        ("python-exception", "RuntimeError: basic_ios::clear: iostream error", True),
        ("python-exception", "ValueError: bad sample", False),
    ],
)
def test_a_failed_write_after_the_warning_is_a_full_disk(entry, error, explained):
    line = LogLine(entry=entry, node="n1", rank=1, text=error)
    failed = seen(
        node(0),
        node(1, worker(1, exit_code=1, exit_age_s=60.0)),
        exits=(exit_of(1, 1),),
        exits_seen_s=60.0,
        logs=(line,),
        resume=ResumeFacts(),
    )
    assert judge(failed, history(), small_config(), NOW).cause != Cause.DISK_FULL
    warned = history(Warned(topic="disk", reason="no room"))
    assert (judge(failed, warned, small_config(), NOW).cause == Cause.DISK_FULL) == explained
