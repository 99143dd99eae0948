"""The sentences about a run's next actions."""

from typing import get_args

from ciuic.messages import catalog
from ciuic.supervisor.core.model.actions import Action


def test_every_action_has_a_text_and_every_text_an_action():
    texts = {name for name in catalog("view") if name.startswith("action_")}
    assert texts == {f"action_{kind.__name__}" for kind in get_args(Action)}
