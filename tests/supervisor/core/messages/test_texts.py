"""What people and programs read: alerts, recovery, status, story."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.formats.decoding import from_json
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import KINDS
from ciuic.formats.journal.history import History
from ciuic.formats.journal.replay import apply, fold
from ciuic.messages import Message, localize, with_codes
from ciuic.messages.compose import aside
from ciuic.states import Cause, ExitCode, JobState, Phase, RunState, VerdictKind
from ciuic.supervisor.core.alerting import failures, warnings
from ciuic.supervisor.core.detect.causes import End, explain, normalised
from ciuic.supervisor.core.detect.evidence import COLLECTIVE
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.events import DESCRIPTIONS
from ciuic.supervisor.core.messages.labels import label, labels
from ciuic.supervisor.core.messages.truncate import size
from ciuic.supervisor.core.model.metrics_window import Curve, row_from
from ciuic.supervisor.core.model.observation import CheckpointReading, Observation, QueueReading
from ciuic.supervisor.core.model.serialization import plain
from ciuic.supervisor.core.policy.budget import Stop
from ciuic.supervisor.core.policy.nodes.node_exclusion import suspects
from ciuic.supervisor.core.policy.observed_events import new_events, recovered
from ciuic.supervisor.diagnose.run import diagnose
from ciuic.supervisor.view.timeline import story
from tests.supervisor.core.make import (
    BEGUN,
    NOW,
    bare,
    control,
    events,
    exit_of,
    failure,
    history,
    node,
    seen,
    worker,
)
from tests.supervisor.core.world import World, alerts_for, small_config, training
from tests.supervisor.schemas import check
from tests.supervisor.view.outputs import status_of

CONFIG = small_config()
SAVED = CheckpointReading(step=8, attempt=1, generation=1, path="c")


def test_every_word_has_both_languages() -> None:
    assert set(labels("cause")) == {cause.value for cause in Cause}
    assert set(labels("phase")) == {phase.word for phase in Phase} | {COLLECTIVE}
    assert set(labels("state")) == {state.value for state in RunState}


def test_a_failure_alert_says_who_what_and_what_is_done() -> None:
    hung = failure(
        verdict="hung",
        cause="hang",
        reason=Message("detect.requeued", job="77"),
    )
    found = failures.failed(history(), CONFIG, hung, "in-place", SAVED, 2)
    assert found.full_text["zh"] == (
        "【r】rank 1：卡住\n"
        f"{localize(hung.reason, 'zh')}\n"
        "最后输出：RuntimeError: bug\n"
        "处理：原地重启（第 2 代），从第 8 步的检查点继续\n"
        "代价：发现用时 0.0 秒，约 0 步要重新训练\n"
        "无需操作，恢复后另行通知\n"
        "位置：第 1 次尝试，第 1 代；证据：runs/r/attempts/0001/evidence/g0001"
    )
    assert "restart in place (generation 2), from the checkpoint of step 8" in found.text["en"]
    assert found.severity == "warning"


def test_a_rollback_does_not_promise_a_checkpoint_from_after_the_divergence() -> None:
    diverged = failure(verdict="diverged", cause="loss-spike", step=SAVED.step - 2)
    text = failures.failed(history(), CONFIG, diverged, "in-place", SAVED, 2).text["en"]
    assert "from the newest checkpoint up to step 6" in text


def test_the_final_alert_has_the_last_line_a_fix_and_the_evidence() -> None:
    config = small_config(run={"root": "/shared/runs"})
    stop = Stop.of(Message("policy.config_error"))
    found = failures.stopped(history(), config, failure(cause="gpu-oom"), stop)
    for text in ("RuntimeError: bug", "micro_batch_size", "/shared/runs/r/attempts/0001", "不会重试"):
        assert text in found.full_text["zh"]
    assert found.severity == "critical"


@pytest.mark.parametrize("verdict", ["hung", "crashed", "refused", "node-lost", "saved", "ended"])
@pytest.mark.parametrize("cause", ["hang", "launch", "signal"])
def test_every_failure_has_a_sentence_in_both_languages_and_fits(verdict: str, cause: str) -> None:
    item = failure(verdict=verdict, cause=cause, lines=("错" * 3000,), reason="r" * 5000)
    for found in (
        failures.failed(history(), CONFIG, item, "attempt", None, 2),
        failures.stopped(history(), CONFIG, item, failures.Stop(en="x" * 3000)),
    ):
        assert all(0 < size(text) <= 2000 for text in (*found.text.values(), *found.full_text.values()))


def test_a_refused_configuration_is_said_in_chinese_with_the_programs_own_words() -> None:
    ended = exit_of(1, ExitCode.CONFIG, last_lines=("no such file: a.bin",))
    observation = seen(node(0), node(1, worker(1, exit_code=ended.code, exit_age_s=2.0)), exits=(ended,))
    told = localize(judge(observation, history(), CONFIG, NOW).reason, "zh")
    assert "配置错误" in told
    assert "no such file: a.bin" in told
    assert not re.search(r"[a-z]{2,} [a-z]{2,}", told.replace("no such file", ""))


def test_broken_supervision_is_told_once() -> None:
    found = warnings.broken(history(), "OSError: x")
    assert found is not None
    assert warnings.broken(history(found), "OSError: x") is None


def test_the_time_lost_is_told_after_recovery() -> None:
    body = ev.Recovered(
        attempt=1,
        generation=2,
        step=9,
        failed_attempt=1,
        failed_generation=1,
        detect_s=1.25,
        restart_s=3.5,
        repeated_steps=2,
    )
    text = failures.recovered(history(), body).text["zh"]
    assert "时间损失：至少 4.8 秒（发现 1.2 秒，重启 3.5 秒）" in text
    assert "重复训练：2 步" in text


def test_an_unexplained_end_is_told_with_its_last_lines() -> None:
    lines = tuple(f"odd line {number}" for number in range(8))
    what = failure(cause="unexplained", entry="ciuic-rank-ended", signature="", lines=lines)
    text = failures.failed(history(), CONFIG, what, "in-place", SAVED, 2).full_text["zh"]
    assert "原因不明" in text
    assert "odd line 7" in text
    assert "odd line 4" in text


def test_the_advice_is_the_catalogues() -> None:
    what = failure(cause="config", entry="command-file-missing", signature="")
    text = failures.stopped(history(), CONFIG, what, Stop(en="x")).text
    assert "命令指定的脚本不存在" in text["zh"]
    assert "check its name and the working directory" in text["en"]


# --- causes


def end(code: int = 1, **changes) -> End:
    base = End(rank=0, node="n0", code=code, step=3, phase="forward", recorded=True)
    return replace(base, **changes)


def test_the_signature_survives_numbers_and_addresses() -> None:
    first = explain(end(exception_type="RuntimeError", exception_text="bad value 17 at 0x7f3a11"))
    second = explain(end(exception_type="RuntimeError", exception_text="bad value 99 at 0x7f9b22"))
    other = explain(end(exception_type="RuntimeError", exception_text="worse value 99 at 0x7f9b22"))
    assert first.signature == second.signature != other.signature


def test_an_exception_that_was_only_printed_is_found() -> None:
    lines = (
        "Traceback (most recent call last):",
        '  File "train.py", line 3, in <module>',
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "srun: error: n0: task 0: Exited with exit code 1",
    )
    found = explain(end(lines=lines))
    assert (found.cause, "OutOfMemoryError" in found.signature) == (Cause.GPU_OOM, True)
    assert found.what.endswith("CUDA out of memory. Tried to allocate 2.00 GiB")


@pytest.mark.parametrize("name", ["ciuic-fail", "ciuic-nofile", "ciuic-nocmd"])
def test_the_supervisor_and_diagnose_name_the_same_end(name) -> None:
    """One catalogue for both: from the exit record that the agent wrote, and from the log."""
    folder = Path(__file__).parents[3] / "data" / "logs" / name / "attempts" / "0001"
    offline = diagnose([str(folder / "logs" / "0.log")]).diagnosis
    worker = json.loads((folder / "exits" / "g0001-0.json").read_text())["workers"][0]
    live = explain(
        end(
            worker["code"],
            lines=tuple(worker["last_lines"]),
            exception_type=worker["exception_type"],
            exception_text=worker["exception_text"],
        )
    )
    assert (live.cause, live.entry) == (offline.cause, offline.entry.name)


@pytest.mark.parametrize(
    ("code", "line", "cause", "victim"),
    [
        (2, "/opt/bin/python3: can't open file '/x/train.py': [Errno 2] No such file or directory", "config", False),
        (78, "step 3: CUDA out of memory", "config", False),  # the record's code outranks what was printed
        (-9, "torch.OutOfMemoryError: CUDA out of memory", "signal", False),
        (-6, "[rank1]:[E501 10:00:00.1 ProcessGroupNCCL.cpp:616] [Rank 1] Watchdog caught collective operation timeout", "comm-timeout", True),
        (1, "srun: Job step aborted: Waiting up to 32 seconds for job step to finish.", "unexplained", False),
        (3, "nothing that anybody knows", "unexplained", False),
        (1, "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.", "gpu-hardware", False),
    ],
)  # fmt: skip
def test_an_end_is_named_by_the_catalogue(code, line, cause, victim) -> None:
    found = explain(end(code, lines=("step 1: loss 2.1", line)))
    assert (found.cause, found.victim) == (cause, victim)
    assert found.entry


def test_bugs_that_end_in_a_signal_can_be_deterministic() -> None:
    assert explain(end(-11)).signature
    assert not explain(end(-9)).signature


def test_normalising_keeps_words() -> None:
    assert normalised("step 12 of rank 3: deadbeef01 lost") == "step # of rank #: # lost"


# --- recovery


def later(**changes):
    nodes = changes.pop("nodes", (node(0, generation=2), node(1, generation=2)))
    return seen(nodes=nodes, generation=2, control=control(generation=2), resume_step=8, **changes)


PAST = (failure(step=9), ev.GenerationIntended(attempt=1, generation=2, members=("n0", "n1"), reason="x"))


def test_recovered_once_every_worker_has_done_a_new_step() -> None:
    past = history(*PAST)
    found = recovered(past, later(), NOW)
    assert found is not None
    assert (found.step, found.repeated_steps, found.restart_s) == (10, 1, NOW - past.open_failure.at)
    slow = (node(0, generation=2), node(1, worker(1, step=8), generation=2))
    assert recovered(past, later(nodes=slow), NOW) is None
    assert recovered(past, later(nodes=(node(0, generation=2), bare(1, generation=2))), NOW) is None


def test_a_program_without_a_page_has_recovered_when_it_runs_on() -> None:
    """Else its second failure would be folded into the first, and nobody told."""
    past = history(failure(), ev.GenerationIntended(attempt=1, generation=2, members=("n0", "n1"), reason=""))

    def mute(idle_s: float):
        workers = [worker(rank, phase=Phase.UNKNOWN, step=0, idle_s=idle_s) for rank in (0, 1)]
        nodes = tuple(node(rank, workers[rank], generation=2) for rank in (0, 1))
        return seen(*nodes, generation=2, resume_step=None)

    assert recovered(past, mute(61.0), NOW) is not None
    assert recovered(past, mute(5.0), NOW) is None
    went = ev.GenerationWent(attempt=1, generation=2, members=("n0", "n1"), master="n0", port=1)
    started = apply(past, ev.Event(seq=99, time=past.open_failure.at + 2, epoch=past.epoch, body=went))
    assert recovered(started, mute(61.0), NOW).restart_s == 2, "the minute of waiting is not lost"
    saved = ev.CheckpointSeen(step=150, attempt=1, generation=2)
    assert recovered(replace(past, newest_checkpoint=saved), mute(5.0), NOW).step == 150
    assert recovered(replace(past, newest_checkpoint=replace(saved, generation=1)), mute(5.0), NOW) is None
    assert recovered(history(), later(), NOW) is None
    assert recovered(history(*PAST, failure(generation=2)), later(), NOW) is None, "it failed again at once"
    assert recovered(history(failure()), seen(), NOW) is None, "the generation that failed"


def test_a_persons_time_to_think_is_no_restart_time() -> None:
    past = history(
        failure(step=9),
        ev.AttemptEnded(attempt=1, job_state="ended-failed", reason="x"),
        ev.AttemptIntended(attempt=2, tag="t", reason="resumed by li"),
    )
    nodes = (node(0, attempt=2), node(1, attempt=2))
    found = recovered(past, seen(*nodes, attempt=2, resume_step=8), NOW)
    assert found.restart_s == NOW - past.newest.intended_at


def test_news_in_order_and_only_once() -> None:
    past = fold(events(*BEGUN[:3]))
    bodies = new_events(past, seen(checkpoint=SAVED))
    assert [type(body).__name__ for body in bodies] == [
        "GenerationWent",
        "GenerationResumed",
        "CheckpointSeen",
    ]
    assert new_events(fold(events(*BEGUN[:3], *bodies)), seen(checkpoint=SAVED)) == ()


def test_the_same_step_saved_again_is_no_progress() -> None:
    known = ev.CheckpointSeen(step=8, attempt=1, generation=1)
    assert new_events(history(known), seen(checkpoint=replace(SAVED, generation=2))) == ()
    assert new_events(history(known), seen(checkpoint=replace(SAVED, step=4))) == (), (
        "a damaged newest is no news"
    )
    assert new_events(history(known), seen(checkpoint=replace(SAVED, step=4, generation=2)))


# --- what only several events together say


@pytest.mark.parametrize(
    ("known", "resumed", "steps"),
    [
        ((), 0, [2, 5, 8]),  # nobody was looking
        ((2,), 0, [5, 8]),
        ((), 4, [5, 8]),  # what lies before its start is another generation's
        ((), None, [8]),
    ],
)
def test_checkpoints_between_two_looks_are_seen_too(known, resumed, steps) -> None:
    past = fold(
        events(*BEGUN[:3], *(ev.CheckpointSeen(step=step, attempt=1, generation=1) for step in known))
    )
    looked = seen(checkpoint=replace(SAVED, older=(5, 2)), resume_step=resumed)
    assert [body.step for body in new_events(past, looked) if isinstance(body, ev.CheckpointSeen)] == steps


def test_a_resume_without_the_newest_checkpoint_says_so_unless_it_was_told_to() -> None:
    saved = ev.CheckpointSeen(step=534, attempt=1, generation=1)
    back = ev.GenerationResumed(attempt=2, generation=1, step=500)
    [line] = [line for line in story(events(*BEGUN, saved, back)) if "resumed at step 500" in line]
    assert "the checkpoint of step 534 could not be used" in line
    assert "第 534 步的检查点不可用" in "".join(story(events(*BEGUN, saved, back), "zh"))
    bound = ev.BoundsSet(min_step=0, max_step=510, reason="the loss jumped")
    for told_to in (events(*BEGUN, saved, bound, back), events(*BEGUN, saved, replace(back, step=534))):
        assert "could not be used" not in "".join(story(told_to))


def test_the_same_supervisor_is_told_of_once() -> None:
    one, other = (ev.SupervisorStarted(host="login", pid=pid, version="0") for pid in (7, 8))
    told_of = [line for line in story(events(*BEGUN, one, one, other, one)) if "supervision started" in line]
    assert len(told_of) == 3


# --- a node that is left out before it trains


def test_a_node_left_out_is_an_event_once_is_told_and_avoided() -> None:
    why = {"unfit": {"why": "compared with others: loses packets"}}
    observation = seen(node(0), node(1), bare(2, health=why, done_code=1))
    (body,) = new_events(history(), observation)
    assert body == ev.NodeLeftOut(attempt=1, node="n2", reason="compared with others: loses packets")
    past = history(body)
    assert new_events(past, observation) == ()
    [alert] = alerts_for(past, observation)
    assert alert.key == "left-out:1:n2"
    assert told(fold(events(alert, at=9_500.0), past), observation) == []
    assert "n2" in alert.text["zh"]
    assert any("loses packets" in line for line in story(events(*BEGUN, body), "en"))
    assert list(suspects(past, small_config(job={"executor": "slurm"}), NOW)) == ["n2"]
    assert list(suspects(past, small_config(job={"executor": "slurm"}), NOW + 25 * 3600)) == []


# --- saves that fail while training goes on

FULL = "step-000000009-a0001-g0001 could not be written; rank 1: OSError: [Errno 28] No space left on device"


def test_each_change_of_the_batch_plan_is_recorded_once() -> None:
    curve = Curve()
    for step in range(1, 7):
        reason = {2: "more", 5: "fewer"}.get(step, "")
        curve.add(
            row_from({"step": step, "loss": 1.0} | ({"batch_change": reason} if reason else {}), (1, 1))
        )
    looked = seen(curve=curve.poll(slow_s=60, sigma=6, least_scale=1))
    found = new_events(history(), looked)
    assert [(body.step, body.reason) for body in found if isinstance(body, ev.BatchChanged)] == [
        (2, "more"),
        (5, "fewer"),
    ]
    assert new_events(history(*found), looked) == ()
    curve.add(row_from({"step": 4, "batch_change": "done again"}, (1, 2)))
    (again,) = new_events(history(*found), seen(curve=curve.poll(slow_s=60, sigma=6, least_scale=1)))
    assert again == ev.BatchChanged(attempt=1, generation=2, step=4, reason="done again")
    assert "step 4: done again" in story(events(again), "en")[-1]


def test_a_change_of_the_batch_plan_keeps_its_code() -> None:
    line = {"step": 1, "batch_change": Message("batch.out_of_memory", ranks="1", size=4)}
    curve = Curve()
    curve.add(row_from(json.loads(json.dumps(with_codes(line))), (1, 1)))
    found = new_events(history(), seen(curve=curve.poll(slow_s=60, sigma=6, least_scale=1)))
    assert "内存不足" in story(events(*found), "zh")[-1]


NOT_SAVED = ev.SaveFailed(attempt=1, generation=1, step=9, cause="disk-full", reason=FULL)


def told(past: History, observation: Observation) -> list[str]:
    """Keys of what people are told."""
    return [alert.key for alert in alerts_for(past, observation)]


def test_a_failed_save_is_an_event_with_its_cause_once() -> None:
    failing = seen(node(0, worker(0, save_error=FULL, step=9)), node(1))
    assert new_events(history(), failing) == (NOT_SAVED,)
    assert new_events(history(NOT_SAVED), failing) == ()
    later = FULL.replace("9-a", "12-a").replace(
        "[Errno 28] No space left on device", "[Errno 30] Read-only file system"
    )
    (again,) = new_events(history(NOT_SAVED), seen(node(0, worker(0, save_error=later)), node(1)))
    assert again.cause == "filesystem"


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("OSError: [Errno 28] No space left on device: 'x'", Cause.DISK_FULL),
        ("OSError: [Errno 122] Disk quota exceeded: 'x'", Cause.DISK_FULL),
        ("OSError: [Errno 30] Read-only file system: 'x'", Cause.FILESYSTEM),
        ("FileNotFoundError: /c is not there: its file system is not mounted (any more)", Cause.FILESYSTEM),
        (
            "rank 3: the file system does not answer: writing a checkpoint has stood still for 90 s",
            Cause.FILESYSTEM,
        ),
        ("RuntimeError: DefaultCPUAllocator: can't allocate memory", Cause.HOST_OOM),
        ("ValueError: something new", Cause.TRACEBACK),
    ],
)
def test_the_cause_of_a_failed_save(words: str, cause: Cause) -> None:
    (found,) = new_events(history(), seen(node(0, worker(0, save_error=f"rank 0: {words}")), node(1)))
    assert found.cause == cause
    [alert] = alerts_for(history(found))
    for language in ("zh", "en"):
        assert localize(label("cause", cause), language) in alert.text[language]
        assert words in alert.full_text[language]


def test_people_are_told_of_an_episode_of_failed_saves_and_of_its_end() -> None:
    observation = seen()
    past = history(ev.CheckpointSeen(step=6, attempt=1, generation=1), NOT_SAVED)
    [alert] = alerts_for(past, observation)
    assert "磁盘已满" in alert.text["zh"]
    assert "最近的有效检查点在第 6 步" in alert.text["zh"]
    assert "rank 1: OSError: [Errno 28]" in alert.full_text["en"]
    assert all(size(text) <= 2048 for text in alert.text.values())
    more = replace(NOT_SAVED, step=12, reason=FULL.replace("9-a", "12-a"))
    assert told(fold(events(alert, more, at=9_500.0), past), observation) == [], "one message an episode"
    over = fold(events(alert, ev.CheckpointSeen(step=15, attempt=1, generation=1), at=9_500.0), past)
    (clear,) = told(over, observation)
    assert warnings.saves_again(over).key == clear
    assert "15" in warnings.saves_again(over).text["zh"]
    over = fold(events(warnings.saves_again(over), at=9_600.0), over)
    assert told(over, observation) == []
    anew = fold(events(replace(NOT_SAVED, step=18, reason="other"), at=9_700.0), over)
    assert told(anew, observation), "a new episode is told again"


def test_status_and_story_tell_of_failed_saves() -> None:
    past = history(NOT_SAVED)
    assert status_of(past, seen(), judge(seen(), past, CONFIG, NOW), CONFIG, NOW)["save_problem"] == FULL
    assert "disk-full" in story(events(NOT_SAVED))[0]


# --- status


def test_status_has_the_promised_keys() -> None:
    past, observation = history(failure()), seen(checkpoint=SAVED)
    facts = status_of(past, observation, judge(observation, past, CONFIG, NOW), CONFIG, NOW)
    check("status", json.dumps(facts, allow_nan=False))
    assert facts["newest_checkpoint"] == {"step": 8, "path": "c", "valid": True}
    (attempt,) = facts["attempts"]
    assert list(attempt) == ["number", "job_id", "nodes", "spares", "generations"]
    (generation,) = attempt["generations"]
    assert generation == {
        "number": 1,
        "verdict": "crashed",
        "reason": failure().reason,
        "suspects": [1],
        "phase": None,
        "first_step": 0,
        "restored_from": None,
        "tier": None,
        "fallback": None,
        "last_step": 7,
    }
    rank = {"rank": 1, "node": "n1", "pid": 101, "phase": "forward", "step": 10}
    assert facts["ranks"][1].items() >= rank.items()


def test_status_before_the_first_attempt() -> None:
    past = fold(events(BEGUN[0]))
    observation = from_json(Observation, {"attempt": 0, "generation": 0, "job": {"state": "gone"}})
    facts = status_of(past, observation, judge(observation, past, CONFIG, NOW), CONFIG, NOW)
    assert (facts["state"], facts["step"], facts["attempts"], facts["ettr"]) == ("pending", None, [], None)


def test_of_a_run_that_has_done_no_step_nobody_says_that_all_its_time_was_effective() -> None:
    world = World(config=small_config(run={"steps": 60}))
    world.until(lambda world: world.poll()[1].kind is VerdictKind.STARTING)
    world.move()
    observation, verdict = world.poll()
    assert verdict.kind is VerdictKind.STARTING
    assert status_of(world.history, observation, verdict, world.config, world.wall)["ettr"] is None


def test_ettr_counts_what_was_lost() -> None:
    world = World(config=small_config(run={"steps": 60}))
    world.until(training)
    observation, verdict = world.poll()
    assert status_of(world.history, observation, verdict, world.config, world.wall)["ettr"] == 1.0
    world.until(lambda world: world.workers()[0].step >= 10)
    world.kill_rank(0)
    world.run()
    observation, verdict = world.poll()
    facts = status_of(world.history, observation, verdict, world.config, world.wall)
    (fault,) = world.history.faults
    lost = fault.detect_s + fault.restart_s + fault.repeated_steps
    assert facts["ettr"] == pytest.approx(1 - lost / 65, abs=0.03)
    assert facts["state"] == "completed"


# --- story and replay


def test_a_fresh_start_is_no_resume() -> None:
    begun, gone_on = (
        ev.Event(seq=1, time=1.0, epoch=1, body=ev.GenerationResumed(attempt=1, generation=1, step=step))
        for step in (0, 7)
    )
    assert "starts at step 0" in story([begun])[0]
    assert "从第 0 步开始" in story([begun], "zh")[0]
    assert "resumed at step 7" in story([gone_on])[0]


def test_checkpoints_with_nothing_between_them_are_one_sentence() -> None:
    saves = [ev.CheckpointSeen(step=step, attempt=1, generation=1) for step in range(5, 5000, 5)]
    told = story(events(*saves, ev.StateChanged(state="paused", reason="x"), *saves[:1]))
    assert len(told) == 3
    assert told[0].endswith("999 checkpoints, at steps 5 to 4995")
    assert told[2].endswith("checkpoint at step 5")


def test_the_story_tells_every_kind_in_both_languages() -> None:
    world = World()
    world.until(training)
    world.kill_rank(1)
    world.run()
    for language, words in (("en", "was killed by SIGKILL"), ("zh", "进程被信号杀死")):
        lines = story(world.journal, language)
        assert any(words in line for line in lines)
        assert lines[0].startswith("1970-01-12 13:46:40Z  ")
    silent = {"AlertTried", "AlertDelivered"}
    kinds = {kind for kind in KINDS.values() if kind.__name__ not in silent}
    assert set(DESCRIPTIONS) | {ev.AlertQueued} == kinds


@pytest.mark.parametrize(
    ("verdict", "cause", "shown"),
    [
        ("hung", "hang", "故障：卡住：x"),
        ("node-lost", "node-failure", "故障：节点失联：x"),
        ("crashed", "signal", "（进程被信号杀死）"),
    ],
)
def test_a_cause_does_not_repeat_the_verdict(verdict, cause, shown):
    body = ev.Judged(attempt=1, generation=1, verdict=verdict, cause=cause, reason="x", step=1, signature="")
    assert shown in localize(DESCRIPTIONS[ev.Judged](body), "zh")


def _queued(**changes) -> ev.AlertQueued:
    words = {"en": "completed", "zh": "训练完成"}
    return replace(ev.AlertQueued(id="a", key="completed", severity="info", title=words, text={}), **changes)


NOT_CONFIGURED = aside(Message("notify.not_configured"), Message("notify.set_variable", name="KEY"))
NO_KEY = ev.AlertFailed(id="a", errcode=0, reason=NOT_CONFIGURED, permanent=True)


@pytest.mark.parametrize(
    ("bodies", "en", "zh"),
    [
        (
            (_queued(receivers=()),),
            "Alert not sent (info): completed; no receiver is configured for info messages",
            "告警未发送（提示）：训练完成；没有配置接收提示消息的接收方",
        ),
        (
            (_queued(), NO_KEY),
            "Alert not sent (info): completed; alerts are not configured (set KEY)",
            "告警未发送（提示）：训练完成；没有配置告警接收方（请设置 KEY）",
        ),
        ((_queued(),), "Alert pending (info): completed", "告警待发送（提示）：训练完成"),
        (
            (_queued(), ev.AlertTried(id="b", also=("a",))),
            "Alert raised (info): completed",
            "触发告警（提示）：训练完成",
        ),
    ],
)
def test_the_story_says_once_whether_people_were_told(bodies, en, zh) -> None:
    for language, said in (("en", en), ("zh", zh)):
        [line] = story(events(*bodies), language)
        assert line.split("Z  ", 1)[1] == said


def test_a_failed_try_is_not_shown_as_sent() -> None:
    def lines(*later):
        return [line.split("Z  ")[1] for line in story(events(_queued(), ev.AlertTried(id="a"), *later))]

    outage, delivered = replace(NO_KEY, permanent=False), ev.AlertDelivered(id="b", also=("a",))
    assert lines(outage)[0] == "Alert pending (info): completed"
    assert lines(NO_KEY)[0].startswith("Alert not sent")
    assert lines(outage, delivered)[::2] == ["Alert raised (info): completed", "Alert delivered on a retry"]
    assert lines(replace(outage, receiver="other"), delivered)[::2] == ["Alert raised (info): completed"]


def test_an_overtaken_supervisors_event_is_not_told() -> None:
    found = [
        ev.Event(seq=1, time=1.0, epoch=2, body=ev.StateChanged(state="running", reason="new")),
        ev.Event(seq=2, time=2.0, epoch=1, body=ev.StateChanged(state="failed", reason="old")),
    ]
    assert len(story(found)) == 1


def test_an_observation_comes_back_from_the_journal_and_is_judged_the_same() -> None:
    nodes = (node(0, worker(0, exit_code=1, exit_age_s=2.0)), node(1))
    observation = seen(
        *nodes, exits=(exit_of(0, 1, exception_type="ValueError", exception_text="x"),), checkpoint=SAVED
    )
    again = from_json(Observation, json.loads(json.dumps(plain(observation))))
    first, second = (judge(item, history(), CONFIG, NOW) for item in (observation, again))
    assert first == second
    assert first.kind is VerdictKind.CRASHED
    assert again.control == observation.control
    assert again.job == QueueReading(state=JobState.RUNNING, job_id="77")


def test_the_story_says_a_reason_once_and_many_failed_saves_in_one_sentence() -> None:
    """A night of a full disk, and a fault with all that follows from it, must not hide the rest."""
    fault = failure()
    unsaved = [
        ev.SaveFailed(attempt=1, generation=2, step=step, cause="disk-full", reason=f"no space at {step}")
        for step in (20, 40, 60)
    ]
    bodies = (
        fault,
        ev.StateChanged(state="recovering", reason=fault.reason),
        ev.GenerationIntended(attempt=1, generation=2, members=("n1",), reason=fault.reason),
        *unsaved,
    )
    journal = [ev.Event(seq=number, time=NOW, epoch=1, body=body) for number, body in enumerate(bodies, 1)]
    for language, bug in (("en", fault.reason), ("zh", localize(fault.reason, "zh"))):
        told = story(journal, language)
        assert [bug in line for line in told] == [True, False, False, False]
        assert all(part in told[-1] for part in ("3", "20", "60", "no space at 60"))


def test_time_to_think_stays_out_when_the_resumed_attempt_fails_too() -> None:
    past = history(
        failure(step=9),
        ev.AttemptIntended(attempt=2, tag="t", reason="resumed by li"),
        failure(attempt=2, step=9),
        ev.AttemptIntended(attempt=3, tag="t", reason="it failed"),
        ev.GenerationWent(attempt=3, generation=1, members=("n0", "n1"), master="n0", port=4000),
    )
    back = recovered(past, seen(node(0, attempt=3), node(1, attempt=3), attempt=3), NOW)
    assert back.restart_s == NOW - past.attempt(2).intended_at


@pytest.mark.parametrize("language", ["en", "zh"])
def test_the_final_alert_quotes_the_error_once(language) -> None:
    error = "ValueError: the fuse has blown"
    item = failure(reason=Message("detect.crashed_unreported", rank=1, node="n1", what=error), lines=(error,))
    stop = Stop.of(Message("policy.config_error"), item.reason)
    assert failures.stopped(history(), CONFIG, item, stop).full_text[language].count(error) == 1
