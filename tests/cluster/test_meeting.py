"""Process group set-up over the nodes of a real Slurm (operation B1): whoever keeps the ranks from meeting is named."""

import pytest

from ciuic.formats.journal import events as ev
from ciuic.states import Cause
from tests.cluster.conftest import Field, bodies, history, losses
from tests.matrix import cases
from tests.standin import expected_losses

pytestmark = pytest.mark.timeout(200)

WITHIN_S = 6.0
STEPS = 30
# What goes wrong in generation 1: the stand-in's arguments, the cause, the rank to blame, its member, the words.
FAULTS = {
    "port": (("--take-port-once",), Cause.PORT, 0, 0, "Address already in use"),
    "master": (("--deaf-once",), Cause.RENDEZVOUS, 0, 0, "cannot reach rank 0 at"),
    "missing": (("--absent-once", "3"), Cause.RENDEZVOUS, 3, 1, "rank 3 did not come"),
    "twice": (("--twice-once", "2"), Cause.RENDEZVOUS, 2, 1, "rank 2 is there more than once"),
}


@pytest.mark.parametrize("name", cases(FAULTS, default=["missing"]))
def test_ranks_that_do_not_meet_are_named_and_meet_the_next_time(field: Field, name: str) -> None:
    """Four ranks on two nodes."""
    arguments, cause, rank, place, said = FAULTS[name]
    config = field.config(
        *arguments, "--gather-s", str(WITHIN_S), run={"steps": STEPS}, job={"ranks_per_node": 2}
    )
    run = field.submit(config)
    field.supervise()
    assert field.until_end(run) == "completed", name
    verdicts = bodies(run, ev.Judged)
    assert len(verdicts) == 1, verdicts
    verdict, node = verdicts[0], bodies(run, ev.GenerationWent)[0].members[place]
    assert (verdict.cause, verdict.suspects[0], verdict.nodes[0]) == (cause, rank, node), (name, verdict)
    assert said in verdict.reason
    assert verdict.verdict == "crashed", "ended by the rendezvous timeout, not by a hang limit"
    assert f"({cause}): {verdict.reason}" in field.explain(run)
    assert losses(run) == expected_losses(STEPS)
    assert len(history(run).attempts) == 1, "a new generation was enough"
    field.until_gone(run)
