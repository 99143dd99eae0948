"""From the trainer's evidence to restarts, skipped data, excluded nodes and alerts."""

from itertools import product

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.protocol.integrity import Kind, Report
from ciuic.states import ControlPhase, RunState
from ciuic.supervisor.core.alerting.failures import recovered
from ciuic.supervisor.core.detect.integrity import findings, next_answer
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.metrics_window import MetricsSeen
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.core.policy.nodes.node_exclusion import suspects
from tests.supervisor.core.make import NOW, bare, control, events, exit_of, history, seen
from tests.supervisor.core.policy.test_decide import CONFIG


class Run:
    """Two nodes and spares, with a checkpoint of step 5."""

    def __init__(self, spares=0, executor="slurm", **numerics):
        job = CONFIG.job.model_copy(update={"executor": executor, "ranks_per_node": 1, "spare_nodes": spares})
        self.config = CONFIG.model_copy(
            update={"job": job, "numerics": CONFIG.numerics.model_copy(update=numerics)}
        )
        self.bodies = [ev.CheckpointSeen(step=5, attempt=1, generation=1)]
        self.generation, self.members, self.size = 1, ("n0", "n1"), 2 + spares
        self.actions, self.older = [], ()

    @property
    def history(self):
        return history(*(decode(encode(event)).body for event in events(*self.bodies)))

    @property
    def stopped(self):
        return any(
            isinstance(action, do.SetState) and action.state is RunState.FAILED for action in self.actions
        )

    def poll(self, **changes):
        at = {"generation": self.generation, "members": self.members}
        nodes = [bare(number, generation=self.generation) for number in range(self.size)]
        saved = CheckpointReading(step=5, attempt=1, generation=1, path="x", older=self.older)
        return seen(
            *nodes,
            control=control(phase=ControlPhase.GO, **at),
            checkpoint=saved,
            resume_step=5,
            **at,
            **changes,
        )

    def fail(self, kind, step=8, start=56, ranks=(1,), verified=0):
        text = f"not finite, sampler positions [{start}, {start + 8}) {Report(kind, step, ranks, verified)}"
        error = {"step": step - 1, "exception_type": "NumericsError", "exception_text": text}
        look = self.poll(
            exits=tuple(exit_of(rank, 65, node=node, **error) for rank, node in enumerate(self.members))
        )
        verdict = judge(look, self.history, self.config, NOW)
        self.bodies.append(judgement(look, verdict))
        assert judge(look, self.history, self.config, NOW).reason == verdict.reason
        self.act(look)
        return verdict.limits.get("replay")

    def train(self, step, *reports):
        told = tuple((1, self.generation, str(report)) for report in reports)
        look = self.poll(curve=MetricsSeen(attempt=1, generation=self.generation, step=step, reports=told))
        new = findings(self.history, look, self.config)
        self.bodies += new
        assert not findings(self.history, look, self.config)
        self.act(look)
        return [(body.result, body.nodes) for body in new]

    def act(self, look):
        self.actions = decide(
            self.history, look, judge(look, self.history, self.config, NOW), self.config, NOW
        )
        for action in self.actions:
            if isinstance(action, do.Tell):
                self.bodies.append(action.alert)
            elif isinstance(action, ev.BoundsSet):
                self.bodies.append(action)
            elif isinstance(action, do.Prepare):
                self.generation, self.members = action.generation, action.members
                at = {"attempt": 1, "generation": self.generation}
                self.bodies.append(ev.GenerationWent(**at, members=self.members, master="n0", port=1))

    def suspects(self):
        return list(suspects(self.history, self.config, NOW))


@pytest.mark.parametrize(
    ("spares", "kind", "answers"),
    [
        (0, Kind.FOLLOWS_DATA, ["again", "data"]),
        (1, Kind.FOLLOWS_DATA, ["spare", "data"]),
        (0, Kind.UNTRACED, ["again", "data"]),
        (1, Kind.UNTRACED, ["again", "spare", "data"]),
    ],
)
def test_data_is_skipped_after_the_last_replay_and_counts_as_one_failure(spares, kind, answers):
    run = Run(spares)
    for answer in answers:
        assert not run.history.skip_windows
        assert run.fail(kind) == answer
    assert run.history.skip_windows == ((56, 64),)
    assert (len(run.history.failures), run.suspects(), run.train(9)) == (1, [], [])
    assert (
        "verdict:"
        in [body for body in run.bodies if isinstance(body, ev.AlertQueued)][len(answers) - 1].text["en"]
    )


def test_data_is_never_blamed_for_a_first_failure_or_one_on_other_samples():
    for before, kind, same, moved, *rest in product(
        ["", "again", "earlier", "spare"], Kind, *[[False, True]] * 5
    ):
        others = dict(zip(("spare", "located", "older"), rest, strict=True))
        if next_answer(before, kind, same_data=same, moved=moved, **others) == "data":
            assert kind not in {Kind.IN_WEIGHTS, Kind.ANY_DATA}
            assert (bool(before), same) == (True, True)
            assert moved or kind is not Kind.FOLLOWS_RANK


def test_a_node_that_fails_ever_sooner_is_replaced_and_never_taken_back():
    run = Run(1, "local")
    assert [run.fail(Kind.FOLLOWS_RANK), run.fail(Kind.FOLLOWS_RANK, 6, 40)] == ["again", "spare"]
    assert (run.members, run.train(6), run.train(7)) == (("n0", "n2"), [], [("node", ("n1",))])
    assert [run.fail(Kind.FOLLOWS_RANK, 20, 152) for _ in range(2)] == ["again", "node"]
    assert run.stopped
    assert not run.history.skip_windows


@pytest.mark.parametrize("policy", ["roll-back", "skip"])
def test_without_a_spare_a_new_job_excludes_the_node(policy):
    run = Run(on_nan=policy)
    assert [run.fail(Kind.FOLLOWS_RANK) for _ in range(2)] == ["again", "node"]
    assert (run.stopped, run.suspects(), run.history.skip_windows) == (False, ["n1"], ())
    assert any(isinstance(action, do.Cancel) for action in run.actions)


def test_a_step_that_fails_on_any_data_stops_the_run():
    run = Run()
    run.config = run.config.model_copy(
        update={"supervisor": CONFIG.supervisor.model_copy(update={"in_place_limit": 9})}
    )
    answers = [run.fail(Kind.FOLLOWS_DATA, start=start) for start in (56, 56, 64, 72, 80)]
    assert (answers, run.stopped) == (["again", *["data"] * 4], True)


def test_transient_faults_count_against_their_node_with_ever_fewer_alerts():
    run = Run(30)
    assert (run.fail(Kind.IN_WEIGHTS), run.train(9), run.suspects()) == (
        "again",
        [("transient", ("n1",))],
        [],
    )
    for step in range(10, 14):
        assert run.train(step, Report(Kind.TRANSIENT, step, (1,))) == [("transient", ("n1",))]
        assert run.suspects() == ["n1"]
    assert (
        sum(isinstance(body, ev.AlertQueued) and body.key.startswith("integrity") for body in run.bodies) == 3
    )


@pytest.mark.parametrize(("spares", "verified", "least"), [(1, 6, 1), (1, 4, 0), (0, 6, 1)])
def test_a_mismatch_bounds_every_later_start_even_if_the_run_stops(spares, verified, least):
    run = Run(spares, "local")
    assert run.fail(Kind.MISMATCH, verified=verified) == "mismatch"
    assert (run.history.min_step, run.history.max_step, run.history.skip_windows) == (least, verified, ())
    assert run.members == ("n0", "n2") if spares else run.stopped


@pytest.mark.parametrize(
    ("spares", "older", "kind", "ranks", "answers"),
    [
        (0, (2,), Kind.IN_WEIGHTS, (1,), "again earlier node"),
        (0, (), Kind.IN_WEIGHTS, (1,), "again stop"),
        (1, (2,), Kind.IN_WEIGHTS, (1,), "again earlier spare stop"),
        (1, (2,), Kind.ANY_DATA, (0, 1), "again earlier stop"),
        (0, (2,), Kind.ANY_DATA, (1,), "again node"),
    ],
)
def test_a_failure_that_does_not_depend_on_the_samples_never_skips_them(spares, older, kind, ranks, answers):
    run = Run(spares, "local")
    run.older = older
    assert [run.fail(kind, ranks=ranks) for _ in answers.split()] == answers.split()
    assert (run.stopped, run.history.skip_windows) == (True, ())
    assert run.history.max_step == (2 if "earlier" in answers else -1)


def test_a_fault_on_another_node_during_a_replay_is_a_first_failure():
    run = Run(1)
    assert [run.fail(Kind.IN_WEIGHTS), run.fail(Kind.IN_WEIGHTS, 6, 40, (0,))] == ["again", "again"]


def test_the_recovery_alert_says_that_the_verdict_is_still_open():
    run = Run()
    run.fail(Kind.UNTRACED)
    at = {"attempt": 1, "generation": 2, "failed_attempt": 1, "failed_generation": 1}
    recovery = ev.Recovered(**at, step=6, detect_s=1, restart_s=1, repeated_steps=2)
    assert "The verdict on step 8 follows" in recovered(run.history, recovery).text["en"]
    run.train(9)
    assert "verdict" not in recovered(run.history, recovery).text["en"]


def test_a_rank_that_fails_on_any_data_is_replaced_even_if_steps_may_be_dropped():
    run = Run(1, on_nan="skip")
    assert [run.fail(Kind.ANY_DATA) for _ in range(2)] == ["again", "spare"]


def test_each_skip_of_one_incident_is_alerted():
    run = Run()
    assert [run.fail(Kind.FOLLOWS_DATA, start=start) for start in (56, 56, 64)] == ["again", "data", "data"]
    assert any("[64, 72)" in body.text["en"] for body in run.bodies if isinstance(body, ev.AlertQueued))
