"""One look at a run directory: what moved, what is torn, what cannot be read."""

from contextlib import closing
from dataclasses import replace

import pytest

from ciuic.agent.command.checkpoints.ledger import Ledger
from ciuic.formats.checkpoints.manifest import Manifest, Shard, publish, retire
from ciuic.formats.checkpoints.resume import record_check, record_resume
from ciuic.formats.journal.replay import fold
from ciuic.formats.protocol.control import Claim, Control, Go, claim_attempt, create_go, write_control
from ciuic.formats.protocol.exits import WorkerExit, write_exits
from ciuic.formats.protocol.heartbeat import Heartbeat, HeartbeatFile, WorkerHeartbeat, encode
from ciuic.formats.protocol.requests import Request, RequestKind, write_request
from ciuic.messages import Message
from ciuic.states import AgentPhase, Cause, ControlPhase, JobState, Phase
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.events import DESCRIPTIONS
from ciuic.supervisor.core.model.observation import QueueReading
from ciuic.supervisor.core.policy.nodes.node_exclusion import suspects
from ciuic.supervisor.core.policy.observed_events import new_events
from ciuic.system.files import FileLock, create_json
from ciuic_hook.shared.saves.ledger import PATTERN, Kind, LedgerEntry
from ciuic_hook.shared.verification.result import Check
from tests.supervisor.core import make
from tests.supervisor.core.world import small_config
from tests.supervisor.runs import bare_run, config_of

CONFIG = config_of(supervisor={"tick_s": 1.0})


def _job(attempt: int) -> QueueReading:
    return QueueReading(state=JobState.RUNNING, job_id=str(attempt))


def _beat(sequence: int, **changes) -> Heartbeat:
    worker = WorkerHeartbeat(rank=0, local_rank=0, pid=7, step=sequence, phase=Phase.FORWARD)
    beat = Heartbeat(
        node="n0",
        attempt=1,
        generation=1,
        sequence=sequence,
        phase=AgentPhase.RUNNING,
        pid=5,
        workers=(worker,),
        usual={"forward": 0.5},
    )
    return replace(beat, **changes)


@pytest.fixture
def run(root):
    made = bare_run(root)
    write_control(made, Control(attempt=1, generation=1, phase=ControlPhase.PREPARE))
    return made


@pytest.fixture
def beats(run):
    file = HeartbeatFile(run.attempt(1).beat("n0"))
    yield file
    file.close()


def _checkpoint(run, step: int, generation: int = 1):
    place = run.checkpoint(step, 1, generation)
    place.mkdir(parents=True)
    (place / "shard").write_bytes(b"12345")
    manifest = Manifest(
        run=run.run_id,
        step=step,
        attempt=1,
        generation=generation,
        world_size=1,
        tokens=0,
        position=0,
        shards=(Shard(path="shard", size=5, xxh3="0"),),
    )
    publish(place, manifest)
    return place


def test_silence_is_counted_on_our_clock_from_the_last_movement(run, beats) -> None:
    observer = Observer(run)
    beats.write(_beat(1))
    assert observer.poll(CONFIG, _job, 100.0).nodes[0].silent_s == 0
    assert observer.poll(CONFIG, _job, 103.0).nodes[0].silent_s == 3
    beats.write(_beat(2))
    seen = observer.poll(CONFIG, _job, 104.0)
    assert (seen.nodes[0].silent_s, seen.step, seen.watched_s) == (0, 2, 4)


def test_eyes_that_were_shut_judge_nothing(run, beats) -> None:
    observer = Observer(run)
    beats.write(_beat(1))
    observer.poll(CONFIG, _job, 100.0)
    observer.poll(CONFIG, _job, 109.0)
    seen = observer.poll(CONFIG, _job, 500.0)  # we were stopped in between, and the beat may have been too
    assert (seen.nodes[0].silent_s, seen.watched_s) == (0, 0)


def test_a_torn_beat_keeps_the_one_before(run, beats) -> None:
    observer = Observer(run)
    beats.write(_beat(1))
    observer.poll(CONFIG, _job, 100.0)
    with run.attempt(1).beat("n0").open("r+b") as file:
        file.seek(40)
        file.write(b"\0\0\0\0")
    seen = observer.poll(CONFIG, _job, 102.0)
    assert seen.nodes[0].beat.sequence == 1
    assert seen.nodes[0].silent_s == 2


def test_the_flock_tells_life_locally_and_nothing_elsewhere(run, beats) -> None:
    beats.write(_beat(1))
    place = run.attempt(1).alive_of("n0")
    place.parent.mkdir()
    lock = FileLock(place)
    assert lock.acquire()
    assert Observer(run).poll(CONFIG, _job, 1.0).nodes[0].alive is True
    lock.release()
    assert Observer(run).poll(CONFIG, _job, 1.0).nodes[0].alive is False
    slurm = config_of(job={"executor": "slurm"})
    assert Observer(run).poll(slurm, _job, 1.0).nodes[0].alive is None


def test_members_come_from_the_go_file_first_and_from_control_later(run) -> None:
    assert Observer(run).poll(CONFIG, _job, 1.0).members == ()
    run.attempt(1).path.mkdir()
    create_go(run, Go(attempt=1, generation=1, members=("n0",), master="127.0.0.1", port=5))
    seen = Observer(run).poll(CONFIG, _job, 1.0)
    assert (seen.members, seen.port) == (("n0",), 5)
    write_control(run, Control(attempt=1, generation=2, phase=ControlPhase.PREPARE, members=("n1",)))
    assert Observer(run).poll(CONFIG, _job, 1.0).members == ("n1",)


def test_claim_exits_resume_and_requests_are_seen(run) -> None:
    run.attempt(1).path.mkdir()
    claim_attempt(run, 1, Claim(job_id="42", restart=0))
    gone = WorkerExit(rank=1, node="n0", code=-9, ended_s=1.0, ordered=False, step=4, phase=Phase.FORWARD)
    write_exits(run, 1, 1, "n0", (gone,))
    create_json(run.attempt(1).resume(1), {"step": 0})
    write_request(run, Request(id="1-a", kind=RequestKind.PAUSE, by="me"))
    seen = Observer(run).poll(CONFIG, _job, 1.0)
    assert seen.claim_job == "42"
    assert seen.exits == (gone,)
    assert seen.resume_step == 0
    assert seen.requests[0].kind is RequestKind.PAUSE
    assert not seen.problems


def test_the_newest_valid_checkpoint_of_the_lineage(run) -> None:
    observer = Observer(run)
    assert observer.poll(CONFIG, _job, 1.0).checkpoint is None
    _checkpoint(run, 10)
    newest = _checkpoint(run, 20)
    run.checkpoint(30, 1, 1).mkdir()  # a save that did not finish
    assert observer.poll(CONFIG, _job, 2.0).checkpoint.step == 20
    retire(newest)
    assert observer.poll(CONFIG, _job, 3.0).checkpoint.step == 10
    _checkpoint(run, 15)
    run.attempt(1).path.mkdir()
    create_json(run.attempt(1).resume(2), {"step": 10})
    assert observer.poll(CONFIG, _job, 4.0).checkpoint.step == 10  # generation 2 began before it: rolled back


def test_a_truncated_shard_does_not_count(run) -> None:
    _checkpoint(run, 10)
    (_checkpoint(run, 20) / "shard").write_bytes(b"1")
    assert Observer(run).poll(CONFIG, _job, 1.0).checkpoint.step == 10


@pytest.mark.parametrize("name", ["control", "exit", "claim", "resume"])
def test_what_cannot_be_read_is_a_problem_and_nothing_else(run, beats, name: str) -> None:
    beats.write(_beat(1))
    place = run.attempt(1)
    paths = {
        "control": run.control,
        "exit": place.exit_record(1, "n0"),
        "claim": place.claim,
        "resume": place.resume(1),
    }
    paths[name].parent.mkdir(exist_ok=True)
    paths[name].write_text("{broken")
    seen = Observer(run).poll(CONFIG, _job, 1.0)
    assert len(seen.problems) == 1
    assert paths[name].name in seen.problems[0]


def test_a_beat_that_cannot_be_opened_is_a_problem(run) -> None:
    run.attempt(1).beat("n0").mkdir(parents=True)
    seen = Observer(run).poll(CONFIG, _job, 1.0)
    assert seen.problems
    assert seen.nodes[0].beat is None


def test_usual_times_are_kept_over_generations_and_attempts(run, beats) -> None:
    beats.write(_beat(1, usual={"forward": 0.5, "save": 3.0}))
    old = HeartbeatFile(run.attempt(7).beat("n9"))
    old.write(_beat(9, usual={"load": 2.0}))
    old.close()
    observer = Observer(run)
    observer.poll(CONFIG, _job, 1.0)
    beats.write(_beat(2, generation=2, usual={"forward": 0.2}))
    assert observer.poll(CONFIG, _job, 2.0).usual == {"forward": 0.5, "save": 3.0, "load": 2.0}


def test_usual_times_are_learned_from_the_first_beat_of_a_node_that_comes_later(run) -> None:
    observer = Observer(run)
    observer.poll(CONFIG, _job, 1.0)
    late = HeartbeatFile(run.attempt(1).beat("n5"))
    for sequence in (1, 2):
        late.write(_beat(sequence, usual={"forward": 0.5}))
        found = observer.poll(CONFIG, _job, 1.0 + sequence)
    late.close()
    assert found.usual == {"forward": 0.5}


def test_a_look_writes_nothing(run, beats) -> None:
    beats.write(_beat(1))
    before = sorted((path, path.stat().st_mtime_ns) for path in run.path.rglob("*"))
    Observer(run).poll(CONFIG, _job, 1.0)
    assert sorted((path, path.stat().st_mtime_ns) for path in run.path.rglob("*")) == before


@pytest.mark.parametrize("mark", ["job.json", "claim", "exits/g0001-n0.json", "go-g0001.json"])
def test_the_highest_attempt_that_was_used_is_seen(run, mark: str) -> None:
    assert Observer(run).poll(CONFIG, _job, 0.0).used == 0
    run.attempt(5).submission.mkdir(parents=True)  # nothing was handed in yet
    (run.attempt(3).path / mark).parent.mkdir(parents=True)
    (run.attempt(3).path / mark).touch()
    assert Observer(run).poll(CONFIG, _job, 0.0).used == 3


def test_a_beat_counts_as_life_once_it_was_seen_to_move(run, beats) -> None:
    observer = Observer(run)
    beats.write(_beat(1))
    assert not observer.poll(CONFIG, _job, 100.0).nodes[0].moved
    assert not observer.poll(CONFIG, _job, 101.0).nodes[0].moved
    beats.write(_beat(2))
    assert observer.poll(CONFIG, _job, 102.0).nodes[0].moved
    assert observer.poll(CONFIG, _job, 110.0).nodes[0].moved  # for how long it is still tells the silence
    assert not observer.poll(CONFIG, _job, 500.0).nodes[0].moved  # our own eyes were shut


def test_a_beat_that_comes_while_we_watch_is_alive(run, beats) -> None:
    observer = Observer(run)
    run.attempt(1).beat("n0").unlink()
    observer.poll(CONFIG, _job, 100.0)
    file = HeartbeatFile(run.attempt(1).beat("n0"))
    file.write(_beat(1))
    file.close()
    assert observer.poll(CONFIG, _job, 101.0).nodes[0].moved


@pytest.mark.parametrize(("beat_s", "tick_s"), [(10.0, 1.0), (1.0, 10.0), (30.0, 10.0)])
def test_slow_beats_and_slow_looks_are_no_standstill_of_the_file_system(run, beats, beat_s, tick_s) -> None:
    """Watching began again at each beat then, and neither a hang nor a lost node was ever judged."""
    config = config_of(monitor={"beat_s": beat_s}, supervisor={"tick_s": tick_s})
    observer, now = Observer(run), 100.0
    watched = 0.0
    for sequence in range(1, 40):
        beats.write(_beat(sequence))
        for _ in range(round(max(beat_s, tick_s) / tick_s)):
            now += tick_s
            watched = observer.poll(config, _job, now).watched_s
    assert watched == pytest.approx(now - 100.0 - tick_s)
    now += 4 * max(beat_s, tick_s)  # and a standstill still is one
    observer.poll(config, _job, now - tick_s)
    beats.write(_beat(41))
    found = observer.poll(config, _job, now)
    assert (found.watched_s, found.since_outage_s) == (0.0, 0.0)


def test_a_match_of_the_pattern_counts_only_when_an_agent_has_recorded_it(run) -> None:
    """The first attempt never started, so the file is another run's."""
    config = config_of(job={"command": ["true"]}, checkpoint={"foreign_glob": "saved.*"})
    write_control(run, Control(attempt=2, generation=1, phase=ControlPhase.PREPARE))
    (run.path / "saved.81").touch()
    observer = Observer(run)
    assert observer.poll(config, _job, 0.0).checkpoint is None
    path = str(run.path / "saved.82")
    Ledger(run).add(LedgerEntry(Kind.SAVED, 2, 1, training=PATTERN, path=path, step=82))
    assert observer.poll(config, _job, 1.0).checkpoint.step == 82


@pytest.mark.parametrize("late_s", [0, 1, 2, 4, 8])
@pytest.mark.parametrize("cause", [Cause.NODE_FAILURE, Cause.COMM_PEER])
def test_a_late_look_does_not_take_a_dead_nodes_last_beat_for_life(run, beats, late_s, cause) -> None:
    """At second 10 rank 0 loses its peer on n1, which is dead or not; the next look comes so much later."""
    config, observer = config_of(job={"executor": "slurm", "nodes": 2}), Observer(run)
    create_go(run, Go(attempt=1, generation=1, members=("n0", "n1"), master="n0", port=4000))
    lost = make.exit_of(0, 1, exception_type="RuntimeError", exception_text="Connection closed by peer")
    with closing(HeartbeatFile(run.attempt(1).beat("n1"))) as other:
        for now in range(40):
            if now <= 10 or cause is Cause.COMM_PEER:
                other.write(_beat(now, node="n1", workers=(make.worker(1),)))
            if now == 10:
                write_exits(run, 1, 1, "n0", [lost])
            end = {"exit_code": 1, "exit_age_s": now - 10.0} if now >= 10 else {}
            beats.write(_beat(now, workers=(make.worker(0, **end),)))
            if 10 <= now < 10 + late_s:
                continue
            verdict = judge(observer.poll(config, _job, now), make.history(), config, make.NOW)
            if verdict.failed:
                break
    assert verdict.cause is cause, verdict.reason


def test_a_suspension_is_neither_time_watched_nor_silence(run, beats) -> None:
    observer, config = Observer(run), CONFIG
    beats.write(_beat(1))
    suspended = QueueReading(state=JobState.HELD, reason="SUSPENDED")
    for second in range(60):
        observer.poll(config, lambda _: suspended, float(second))
    after = observer.poll(config, lambda _: QueueReading(state=JobState.RUNNING), 60.0)
    assert (after.watched_s, after.nodes[0].silent_s) == (0.0, 0.0)


@pytest.mark.parametrize(("step", "sentence"), [(0, "event.fresh_start"), (4, "signals.first_logged")])
def test_the_first_step_seen_of_a_custom_script_is_not_called_a_resume(run, beats, step, sentence) -> None:
    create_go(run, Go(attempt=1, generation=1, members=("n0",), master="n0", port=4000))
    beats.write(_beat(step))
    found = Observer(run).poll(config_of(job={"command": ["python", "train.py"]}), _job, 100.0)
    [begun] = new_events(fold(make.events(*make.BEGUN[:4])), found)
    assert DESCRIPTIONS[type(begun)](begun) == Message(sentence, attempt=1, generation=1, step=step)
    assert found.resume_exact, "repeated steps are still counted from it"


@pytest.mark.parametrize(
    ("task", "line", "cause"),
    [
        (0, "srun: error: n1: task 1: Out Of Memory", Cause.HOST_OOM),
        (1, "slurmstepd: error: Detected 1 oom_kill event in StepId=4.1.", Cause.HOST_OOM),
        (0, "srun: error: n0: task 0: Out Of Memory", Cause.NODE_FAILURE),
        (1, "step 12", Cause.NODE_FAILURE),
    ],
)
def test_slurms_output_is_read_before_a_silent_node_is_blamed(run, task, line, cause) -> None:
    config, place, observer = small_config(), run.attempt(1), Observer(run)
    for folder in (place.beats, place.submission):
        folder.mkdir(parents=True, exist_ok=True)
    create_go(run, Go(attempt=1, generation=1, members=("n0", "n1"), master="n0", port=1))
    (place.submission / f"4_{task}_log.out").write_text(f"{line}\n")
    for second in range(20):
        for number, sequence in enumerate((second, min(second, 3))):
            place.beat(f"n{number}").write_bytes(encode(_beat(sequence, node=f"n{number}", task=number)))
        observation = observer.poll(config, _job, float(second))
    verdict = judge(observation, make.history(), config, make.NOW)
    assert (verdict.cause, verdict.nodes) == (cause, ("n1",))
    past = make.history(make.failure(verdict=verdict.kind, cause=cause, signature=""))
    assert ("n1" in suspects(past, config, past.failures[-1].at)) is (cause is Cause.NODE_FAILURE)


@pytest.mark.parametrize("comes", [True, False])
def test_no_step_is_guessed_while_the_hooks_record_may_come(run, beats, comes) -> None:
    write_control(run, Control(attempt=1, generation=1, phase=ControlPhase.GO, members=("n0",)))
    Ledger(run).add(LedgerEntry(Kind.STARTED, 1, 1, framework="trainer"))
    observer, config = Observer(run), config_of(job={"command": ["train"]})
    for step, now in ((7, 0.0), (7, 500.0), (8, 501.0)):
        beats.write(_beat(step))
        assert observer.poll(config, _job, now).resume_step is None
    if comes:
        record_resume(run, 1, 1, step=5, path="")
    assert observer.poll(config, _job, 600.0).resume_step == (5 if comes else 7)


def test_equal_checks_share_a_file_and_malformed_ones_are_skipped(run) -> None:
    run.attempt(1).path.mkdir(parents=True)
    for step in range(300):
        record_check(run, 1, 1, Check(step))
    record_check(run, 1, 1, Check(9, lost=("a\n\x1b[31mb\udc80",)))
    assert len(list(run.attempt(1).path.glob("check-*"))) == 2
    for name, text in {"g0001-a": "{", "g0001-b": '{"lost": 3}', "gx": '{"step": 1}'}.items():
        (run.attempt(1).path / f"check-{name}.json").write_text(text)
    seen = Observer(run).poll(CONFIG, _job, 0.0)
    assert [(item.step, item.lost) for item in seen.checks] == [(9, ("a b",))]
    assert not seen.problems
