"""With default limits a pause is a stall first. It becomes a hang on proof, or at the ceiling."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import tomli_w

from ciuic.config import ConfigError, RunConfig, dump, load, read_resolved
from ciuic.config.amend import amended
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.control import Order
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.messages import Message, localize
from ciuic.states import Cause, Phase, Source, VerdictKind
from ciuic.supervisor.core.alerting.alert import advice
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.policy import notices
from ciuic.supervisor.core.policy.decide import decide
from ciuic.supervisor.view.replay import replay
from tests.supervisor.core.make import BEGUN, NOW, control, events, failure, node, seen, worker

HEALTHY, STALLED, HUNG = VerdictKind.HEALTHY, VerdictKind.STALLED, VerdictKind.HUNG
USUAL = {"forward": 0.5, "backward": 1.0, "data": 0.1, "save": 2.0, "evaluate": 2.0}


def config(**monitor) -> RunConfig:
    return RunConfig.model_validate(
        {
            "run": {"name": "r"},
            "job": {"command": ["x"], "nodes": 2, "ranks_per_node": 1},
            "checkpoint": {"without_resume": "restart"},
            "monitor": monitor,
        }
    )


class Run:
    """Observations in, journal and actions out. The history is replayed from the encoded journal at every tick."""

    def __init__(self, *past: ev.Body, **monitor) -> None:
        self.config, self.journal, self.now = config(**monitor), events(*BEGUN, *past), NOW
        self.usual, self.actions, self.orders = dict(USUAL), [], ()

    @property
    def history(self):
        return fold(self.journal)

    def append(self, body: ev.Body) -> None:
        self.journal.append(
            decode(encode(ev.Event(seq=len(self.journal) + 1, time=self.now, epoch=1, body=body)))
        )

    def pause(self, idle_s: float, *, other: dict | None = None, watched_s: float = 9e4, **behind):
        """Rank 1 has made no progress for so long, and rank 0 waits for it."""
        self.now = NOW + idle_s
        shared = {key: behind[key] for key in ("step", "source") if key in behind}
        waits = worker(0, **{"idle_s": idle_s, "phase": Phase.BACKWARD, **shared, **(other or {})})
        nodes = node(0, waits), node(1, worker(1, idle_s=idle_s, **behind))
        observation = seen(*nodes, usual=self.usual, watched_s=watched_s, control=control(orders=self.orders))
        for body in notices.over(self.history, observation, self.config):
            self.append(body)
        verdict = judge(observation, self.history, self.config, self.now)
        if verdict.failed or notices.is_new(self.history, verdict):
            self.append(judgement(observation, verdict))
        for action in decide(self.history, observation, verdict, self.config, self.now):
            self.actions.append(action)
            if isinstance(action, do.Tell):
                self.append(action.alert)
            elif isinstance(action, do.TakeEvidence):
                self.orders += (Order(id=action.order, kind=action.kind),)
        return verdict

    def survive(self, seconds: float, step: int = 10) -> None:
        """A stall of this length that ends by itself."""
        assert self.pause(seconds, step=step).kind is STALLED
        self.usual |= {"forward": seconds, "backward": seconds}
        assert self.pause(0.1, step=step + 1).kind is HEALTHY

    def stacks(self, **found) -> None:
        self.append(ev.EvidenceKept(attempt=1, generation=1, path="p", order=self.orders[-1].id, **found))

    def taken(self, kind: type) -> list:
        return [action for action in self.actions if isinstance(action, kind)]


@pytest.mark.parametrize(
    ("state", "stalled_s", "hung_s", "setting"),
    [
        ({}, 8, 300, "step_s"),
        ({"phase": Phase.DATA}, 32, 300, "step_s"),
        ({"phase": Phase.SAVE}, 32, 1800, "save_s"),
        ({"inactive_s": 0.0}, 8, 300, "step_s"),
        ({"os_state": "D"}, 8, 300, "step_s"),
        ({"busy": 0.9}, 8, 300, "step_s"),
        ({"other": {"inactive_s": 0.0}}, 8, 300, "step_s"),
        ({"other": {"phase": Phase.EVALUATE, "step": 11, "idle_s": 1.0}}, 8, 1800, "evaluate_s"),
        ({"phase": Phase.SAVE, "inactive_s": 0.0}, 32, 1800, "save_s"),
        ({"phase": Phase.EVALUATE, "os_state": "D"}, 32, 1800, "evaluate_s"),
        ({"source": Source.FRAMEWORK}, 8, 300, "step_s"),
        ({"source": Source.LOG, "phase": Phase.UNKNOWN}, 120, 1800, "save_s"),
    ],
)
def test_a_pause_is_a_stall_until_its_deadline(
    state: dict, stalled_s: int, hung_s: int, setting: str
) -> None:
    run = Run()
    kinds = [run.pause(seconds, **state).kind for seconds in (stalled_s - 1, stalled_s + 1, hung_s - 1)]
    assert kinds == [HEALTHY, STALLED, STALLED]
    assert not run.taken(do.Prepare)
    hung = run.pause(hung_s + 1, **state)
    assert (hung.kind, hung.cause) == (HUNG, Cause.HANG)
    assert run.taken(do.Prepare)
    alert = run.taken(do.Tell)[-1].alert
    assert all(f"monitor.{setting}" in text for text in alert.text.values())
    assert all(item.same for item in replay(run.journal, run.config))


@pytest.mark.parametrize("method", ["hook", "none"])
@pytest.mark.parametrize(("phase", "ceiling_s"), [(Phase.FORWARD, 2400), (Phase.UNKNOWN, 14_400)])
def test_a_script_that_waits_for_a_server_is_left_alone_until_the_ceiling(method, phase, ceiling_s) -> None:
    def kind(idle_s: float) -> VerdictKind:
        state = {"source": Source.FRAMEWORK, "phase": phase, "idle_s": idle_s, "inactive_s": idle_s}
        training = TrainingStatus(live=True, ranks=1, stepping=True)
        nodes = (node(number, worker(number, **state), training=training) for number in (0, 1))
        history = replace(Run().history, resume_method=method)
        return judge(seen(*nodes, usual=USUAL, watched_s=9e4), history, config(), NOW).kind

    assert (kind(200.0), kind(ceiling_s - 1), kind(ceiling_s + 1)) == (STALLED, STALLED, HUNG)


def test_a_hang_after_the_former_default_grace_period_replays_as_it_was_judged() -> None:
    run = Run(hang_grace_s=120.0)
    assert [run.pause(seconds).kind for seconds in (9.0, 129.0)] == [STALLED, HUNG]
    assert [item.same for item in replay(run.journal, config())] == [True, True]


def test_the_grace_period_runs_from_the_last_sign_of_work() -> None:
    run = Run(hang_grace_s=120.0)
    assert run.pause(200.0, inactive_s=100.0).kind is STALLED
    assert run.pause(221.0, inactive_s=121.0).kind is HUNG


def test_ranks_that_spin_in_a_collective_do_not_work() -> None:
    spinning = {"inactive_s": 0.0, "busy": 1.0}
    for waiting, kind in (((0, 1), HUNG), ((0,), STALLED), ((), STALLED)):
        run = Run(hang_grace_s=120.0)
        run.pause(9.0, other=spinning, **spinning)
        run.stacks(waiting=waiting)
        assert run.pause(129.0, other=spinning, **spinning).kind is kind


def test_stacks_are_collected_once_and_only_a_long_stall_is_alerted() -> None:
    run = Run()
    for seconds in (9.0, 10.0, 60.0):
        run.pause(seconds)
    assert not run.taken(do.Tell)
    run.stacks(digest={"en": "rank 1 in sleep", "zh": "rank 1 sleep"})
    run.orders = ()  # control.json keeps only the newest
    for seconds in (70.0, 80.0):
        run.pause(seconds)
    run.survive(90.0)
    run.pause(0.2, step=12)
    assert [action.kind for action in run.taken(do.TakeEvidence)] == ["dump"]
    stalled, over = (action.alert for action in run.taken(do.Tell))
    assert "rank 1 in sleep" in stalled.text["en"]
    assert "monitor.step_s" in stalled.text["en"]
    assert over.ends == stalled.key
    assert len(run.history.stalls) == 1


def test_a_stall_that_ends_by_itself_is_learned_from_the_journal() -> None:
    run = Run(hang_grace_s=120.0)
    run.survive(40.0)
    run.usual = dict(USUAL)  # new workers and a new supervisor
    assert run.pause(79.0, step=30).kind is HEALTHY
    assert run.pause(199.0, step=30).kind is STALLED
    assert run.pause(201.0, step=30).kind is HUNG


def test_a_new_supervisor_neither_ends_a_stall_nor_kills_at_first_sight() -> None:
    run = Run()
    run.pause(9.0)
    assert run.pause(500.0, watched_s=0.0).kind is STALLED
    assert [stall.over for stall in run.history.stalls] == [None]
    assert run.pause(509.0, watched_s=9.0).kind is HUNG


def test_time_that_no_agent_measured_is_not_learned() -> None:
    run = Run()
    run.pause(9.0)
    run.journal = [replace(event, time=event.time - 7200) for event in run.journal]  # it was suspended
    run.pause(0.1)
    assert run.history.longest_stalls == {"forward": 9.0}


def test_a_second_stall_at_the_same_step_gets_the_ceiling() -> None:
    for step, kind in ((10, STALLED), (9, HUNG)):
        before = failure(generation=0, verdict="hung", cause="hang", step=step)
        run = Run(before, hang_grace_s=120.0)
        assert run.pause(299.0).kind is kind
    run = Run(hang_grace_s=120.0)
    run.pause(9.0)
    run.pause(0.1, micro_step=1)
    assert run.pause(299.0, micro_step=1).kind is STALLED
    assert run.pause(301.0, micro_step=1).limits["setting"] == "monitor.step_s"


@pytest.mark.parametrize("command", [[], ["x"]])
def test_a_stopped_process_is_proof_also_after_a_long_stall_was_learned(command: list[str]) -> None:
    run = Run()
    run.config = run.config.model_copy(update={"job": run.config.job.model_copy(update={"command": command})})
    run.survive(100.0)
    hung = run.pause(8.5, step=20, os_state="T", stopped_s=8.1)
    assert (hung.kind, hung.suspects) == (HUNG, (1,))


@pytest.mark.parametrize("stop", [{"os_state": "t", "stopped_s": 3.0}, {"os_state": "T", "stopped_s": 0.0}])
def test_a_brief_stop_during_a_stall_is_no_proof(stop: dict) -> None:
    run = Run()
    run.pause(9.0)
    assert run.pause(50.0, **stop).kind is STALLED
    assert run.pause(51.0).kind is STALLED


def test_mismatched_collectives_restart_at_once_and_only_they_are_blamed() -> None:
    run = Run()
    run.pause(9.0)
    run.stacks(mismatch=Message("stall.in_call", ranks="rank 1", call="barrier #7"))
    hung = run.pause(10.0)
    assert hung.kind is HUNG
    assert "rank 1 处于 barrier #7" in localize(hung.reason, "zh")
    assert "collectives" in advice(run.history.open_failure.verdict)
    plain = Run()
    plain.pause(301.0)
    fix = advice(plain.history.open_failure.verdict)
    assert "collective" not in fix
    assert "monitor.step_s" in fix
    assert "EVALUATE" in fix


@pytest.mark.parametrize(
    ("monitor", "limit_s", "setting"),
    [
        ({"hang_floor_s": 20.0}, 20, "hang_floor_s"),
        ({"hang_factor": 30.0}, 30, "hang_factor"),
        ({"step_s": 50.0}, 50, "step_s"),
        ({"hang_floor_s": 20.0, "hang_grace_s": 30.0}, 50, "hang_grace_s"),
    ],
)
def test_explicit_limits_keep_their_meaning(monitor: dict, limit_s: int, setting: str) -> None:
    run = Run(**monitor)
    assert not run.pause(limit_s - 1).failed
    hung = run.pause(limit_s + 1)
    assert (hung.kind, hung.limits["setting"]) == (HUNG, f"monitor.{setting}")


def test_what_was_set_survives_storing_and_resuming(tmp_path: Path) -> None:
    recipe, stored = tmp_path / "recipe.toml", tmp_path / "run.toml"
    recipe.write_text('[job]\ncommand = ["true"]\n')

    def grace_s(submitted: tuple[str, ...] = (), resumed: tuple[str, ...] = (), *, released: bool = False):
        value = tomllib.loads(dump(load(recipe, [f"monitor.{item}" for item in submitted])))
        if released:
            del value["monitor"]["hang_grace_s"]
        stored.write_text(tomli_w.dumps(value))
        changed, _ = amended(
            read_resolved(stored), [f"monitor.{item}" for item in resumed], source="", saved=None
        )
        stored.write_text(dump(changed))
        return read_resolved(stored).monitor.grace_s

    assert (
        grace_s() == grace_s(("step_s=600",)) == grace_s((), ("save_s=60",)) == grace_s(released=True) == 120
    )
    for limit in ("hang_floor_s=20", "hang_floor_s=8", "hang_factor=8"):
        assert grace_s((limit,)) == grace_s((), (limit,)) == 0
    assert grace_s(("hang_floor_s=20",), released=True) == 0
    assert grace_s(("hang_grace_s=200",), ("hang_floor_s=20",)) == 200
    assert grace_s(("hang_floor_s=20",), ("hang_grace_s=60",)) == 60
    with pytest.raises(ConfigError, match=r'1 problem\s+monitor.hang_grace_s: .*"auto" or seconds'):
        grace_s(("hang_grace_s=-1",))


def test_a_hang_from_before_the_grace_period_replays_as_it_was_judged() -> None:
    run = Run(hang_grace_s=0.0)
    run.pause(9.0)
    event = next(item for item in run.journal if isinstance(item.body, ev.Judged))
    limits = {key: value for key, value in event.body.limits.items() if key != "grace_s"}
    journal = [*events(*BEGUN), replace(event, body=replace(event.body, limits=limits))]
    assert [item.same for item in replay(journal, config())] == [True]


@pytest.mark.parametrize(
    ("silent_s", "since_outage_s", "monitor", "lost"),
    [
        (100.0, 40.0, {}, False),
        (181.0, 121.0, {}, True),
        (13.0, 40.0, {}, True),  # it had come back
        (13.0, None, {}, True),
        (100.0, 40.0, {"node_silent_s": 20.0}, True),
    ],
)
def test_nodes_may_return_late_from_a_stall_of_shared_storage(
    silent_s, since_outage_s, monitor, lost
) -> None:
    observation = seen(node(0), node(1, silent_s=silent_s), since_outage_s=since_outage_s, watched_s=40.0)
    verdict = judge(observation, Run().history, config(**monitor), NOW)
    assert (verdict.failed, verdict.kind is VerdictKind.NODE_LOST) == (lost, lost)


def test_a_supervisor_that_starts_during_a_stall_does_not_take_it_for_the_first_step() -> None:
    def kind(**beat) -> VerdictKind:
        nodes = (node(number, worker(number, idle_s=20.0), **beat) for number in (0, 1))
        return judge(seen(*nodes, resume_step=10), Run().history, config(), NOW).kind

    assert (kind(usual=USUAL), kind()) == (STALLED, VerdictKind.STARTING)


def test_a_stall_before_the_first_step_has_the_grace_period_and_is_not_training() -> None:
    evaluating = {"step": 0, "phase": Phase.EVALUATE}
    verdict = Run().pause(100.0, other=evaluating, **evaluating)
    assert (verdict.kind, verdict.trains) == (STALLED, False)


def test_a_debugger_is_proof_only_once_our_own_dump_is_over() -> None:
    run = Run()
    run.pause(9.0)
    assert run.pause(20.0, os_state="t", stopped_s=10.0).kind is STALLED
    run.stacks()
    assert run.pause(21.0, os_state="t", stopped_s=11.0).kind is HUNG
