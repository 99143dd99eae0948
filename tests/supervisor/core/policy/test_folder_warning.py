"""The warning that another run saves into the same folder."""

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.warnings import Warned
from tests.supervisor.core.make import node, seen
from tests.supervisor.core.policy.test_host_memory import warnings


def reported(**facts):
    return seen(node(0, health={"folder": facts}), node(1))


def test_it_is_given_once_and_stays_until_an_agent_knows_better():
    shared = reported(folder="/out", run="other")
    (warned,) = warnings(shared)
    assert not warnings(shared, warned)
    assert not warnings(seen(node(0), node(1)), warned)
    assert warnings(reported(), warned) == [Warned(topic=warned.topic, reason="")]


def test_a_heartbeat_from_before_a_resume_does_not_count():
    assert not warnings(reported(folder="/out", run="other"), ev.StateChanged(state="pending", reason=""))
