"""A requested dump uses the words of a hang only if the run does not advance."""

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import Order
from ciuic.formats.protocol.evidence import write_evidence
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.states import Phase, Source
from ciuic.supervisor.adapters.readers.evidence import evidence_events
from ciuic.supervisor.view.timeline import story
from tests.supervisor.core.detect.test_evidence import BEFORE, READ, WAITS, calls, kept, worker
from tests.supervisor.core.make import NOW, control, events, failure, history, node, seen
from tests.supervisor.core.make import worker as beat
from tests.supervisor.runs import config_of

PLAIN_LOOP = {"source": Source.ACTIVITY, "phase": Phase.UNKNOWN, "step": 0}
STALL = ev.Noticed(
    attempt=1,
    generation=1,
    verdict="stalled",
    cause="hang",
    reason="no progress",
    step=10,
    signature="",
    limits={"stalled_s": 9.0, "usual": {}, "learned_as": "forward"},
)
STALL_OVER = (STALL, ev.NoticeOver(cause="hang", reason="it goes on", step=11))


def dumped(root, *happened, second=None, order="9-x", gpus=(), **progress):
    run = root.run("r")
    folder = run.attempt(1).evidence(1) / order
    folder.mkdir(parents=True)
    ranks = worker(0, collectives=WAITS), worker(1, **second or {"collectives": WAITS})
    write_evidence(folder, kept(*ranks, gpus=gpus))
    training = TrainingStatus(stepping=True, live=True, ranks=1) if "source" in progress else None
    nodes = (node(n, beat(n, **progress), orders_done=(order,), training=training) for n in (0, 1))
    observation = seen(*nodes, control=control(orders=(Order(id=order, kind="dump"),)))
    return evidence_events(run, history(*happened), observation, config_of(job={"nodes": 2}), NOW)[0]


@pytest.mark.parametrize("progress", [{}, PLAIN_LOOP])
@pytest.mark.parametrize(
    "second",
    [None, {"collectives": BEFORE, "frames": READ}, {"collectives": calls((5, "barrier", "", False))}],
)
def test_a_run_that_advances_has_no_suspect(root, second, progress):
    found = dumped(root, second=second, **progress)
    _, stacks, meaning = story(events(found))[0].splitlines()
    assert "in all_reduce (step.py:88)" in stacks
    assert meaning.strip() == (
        "that was one moment, and training goes on (last progress 0.2 s ago); "
        "`ciuic status RUN` says what limits its speed"
    )
    assert "训练仍在进行" in found.digest["zh"]
    assert (found.suspects, found.waiting, found.mismatch) == ((), (), "")


def test_a_faulty_gpu_is_named_although_the_run_advances(root):
    found = dumped(root, gpus=({"index": 0, "slowdown": ["hw-thermal"]},))
    assert found.digest["en"].endswith("limits its speed; n0 GPU 0: throttled (hw-thermal)")


@pytest.mark.parametrize(
    ("happened", "facts"),
    [
        ((STALL,), {}),
        ((failure(verdict="hung", cause="hang"),), {}),
        ((), {"idle_s": 200.0}),
        ((), {"idle_s": 200.0, **PLAIN_LOOP}),
        ((), {"step": 0, "phase": Phase.START}),
        ((), {"source": Source.PROCESS, "phase": Phase.UNKNOWN, "step": 0}),
        (STALL_OVER, {"order": history(STALL).open_stall.dump_order}),
    ],
)
def test_any_other_run_keeps_the_words_of_a_hang(root, happened, facts):
    assert dumped(root, *happened, **facts).digest["en"].endswith("the network or a device")


def test_a_rank_that_is_stopped_since_the_last_heartbeat_is_named(root):
    found = dumped(root, second={"collectives": WAITS, "os_state": "T"})
    assert found.digest["en"].endswith("rank 0 waits for rank 1, stopped by a signal")
