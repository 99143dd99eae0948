"""What a repeated command compares, which pauses it lifts, and when another machine counts as gone."""

import json
import os
import socket
from types import SimpleNamespace

import pytest

from ciuic.agent.workers.progress_records import page_directory
from ciuic.cli.launch.existing import warn_of_same_command
from ciuic.config import RunConfig, dump
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import AttemptHistory, History
from ciuic.formats.journal.replay import apply
from ciuic.formats.run_id import supervisor_root
from ciuic.slurm.job import read_job, write_job
from ciuic.slurm.submission.create import create_run
from ciuic.slurm.submission.identity import choose_supervisor, differences, record_command
from ciuic.states import Cause
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.leadership import take
from ciuic.supervisor.core.detect.causes import End, explain
from ciuic.supervisor.core.policy.commands.sigterm import may_continue, pauses_after
from ciuic.supervisor.service import takeover as _takeover
from ciuic.supervisor.service.node.membership import Membership
from ciuic.system import files
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.saves.records import stores
from tests.commands import run_ciuic
from tests.disks import fill


def config(command=("train",), **sections):
    return RunConfig.model_validate({"job": {"command": list(command), "workdir": "/"}, **sections})


def create(root, settings, given="job"):
    def prepare(run):
        record_command(run, given, settings)
        choose_supervisor(run, settings)

    return create_run(settings, root, prepare, given.lower())


def test_a_setting_may_have_its_first_or_its_present_value(tmp_path):
    first, present, other = (config(supervisor={"max_failures": count}) for count in (3, 4, 5))
    run = create(tmp_path, first)
    run.config.write_text(dump(present))

    def differing(settings, given="job"):
        return [item.where for item in differences(run, given, settings, print)]

    assert differing(first) == differing(present) == []
    assert differing(other) == differing(config()) == ["supervisor.max_failures"]
    assert differing(first, "JOB") == ["--id"]


def test_the_same_id_in_two_roots_shares_nothing_even_if_a_rank_cannot_see_its_run(tmp_path, monkeypatch):
    one, two = (create(tmp_path / name, config()) for name in "ab")
    assert page_directory(one, 1, 1) != page_directory(two, 1, 1)
    assert set(stores(str(one.path), "/out")).isdisjoint(stores(str(two.path), "/out"))
    monkeypatch.setenv("CIUIC_RUN_DIR", "/hidden/job")
    monkeypatch.setenv("CIUIC_RANKS", str(page_directory(one, 1, 1)))
    assert unique_name("/hidden/job") == unique_name(one.path)


@pytest.mark.parametrize(
    ("given", "variables", "code", "words"),
    [
        ("", {}, 2, "is not an id"),
        ("../job", {}, 2, "is not an id"),
        ("data", {}, 78, "is not a run"),
        ("job", {"PET_NNODES": "2:4"}, 78, "PET_NNODES=2:4"),
        ("job", {"WORLD_SIZE": "2", "RANK": "2"}, 78, "index is 2"),
    ],
)
def test_a_refused_id_changes_nothing(tmp_path, given, variables, code, words):
    (tmp_path / "data" / "mine").mkdir(parents=True)
    arguments = ["run", "--executor=local", f"--root={tmp_path}", f"--id={given}", "true"]
    done = run_ciuic(*arguments, env={"PATH": os.environ["PATH"], **variables}, cwd=tmp_path)
    assert (done.returncode, words in done.stderr) == (code, True), done.stderr
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["data", "mine"]


@pytest.mark.parametrize(
    ("state", "words"), [("running", "has not ended"), ("paused", "is unfinished"), ("completed", "")]
)
def test_a_new_run_names_an_unfinished_one_with_its_command(tmp_path, capsys, state, words):
    create(tmp_path, config(["another"]), "other")
    journal = JournalWriter(create(tmp_path, config()), clock=float, epoch=0, guard=lambda: None)
    journal.append(ev.StateChanged(state=state, reason=""))
    journal.close()
    warn_of_same_command(create_run(config(), tmp_path), config())
    assert [words in line for line in capsys.readouterr().err.splitlines()] == [True] * bool(words)


@pytest.mark.parametrize(
    ("story", "continues"),
    [
        ("earlier paused", True),
        ("elsewhere paused", True),
        ("here paused", False),
        ("paused", False),
        ("person paused", False),
        ("earlier person paused", False),
        ("earlier paused person", False),
        ("earlier paused cancelled", False),
        ("person paused pending earlier paused", True),
        ("person paused earlier pending paused", True),
        ("earlier paused person pending paused", False),
    ],
)
def test_only_a_pause_by_sigterm_is_lifted(story, continues):
    machines = {"earlier": "here", "here": "here", "elsewhere": "there", "person": ""}
    history, pauses = History(), {}
    for word in story.split():
        bodies = [ev.StateChanged(state=word, reason="")]
        if word in machines:
            args = {"sigterm": machines[word]} if machines[word] else {}
            bodies = [ev.RequestTaken(id=word, request="pause", by="", args=args)]
        elif word == "paused":
            bodies += [ev.RequestDone(id=request, outcome="", ok=True) for request in history.requests]
        for body in bodies:
            history = apply(history, ev.Event(seq=1, time=0.0, epoch=1, body=body))
            pauses = pauses_after(pauses, body, history)
    assert may_continue(history, pauses, earlier={"earlier", "person"}, machine="here") == continues


@pytest.mark.parametrize(
    ("disk", "locked", "beats", "poll_s", "polls"),
    [
        ("ext4", False, 0, 1, 3),
        ("ext4", True, 0, 1, None),
        ("nfs", False, 0, 1, 15),
        ("unheard-of", False, 0, 1, 15),
        ("nfs", False, 0, 100, 8),  # our own stalls count for little
        ("nfs", False, 10, 1, 70),
        ("nfs", False, 999, 1, None),
        ("nfs", True, 0, 1, 120),
    ],
)
def test_another_machine_is_gone_only_after_its_silence(
    tmp_path, monkeypatch, disk, locked, beats, poll_s, polls
):
    run = create(tmp_path, config())
    attempt, clock = run.attempt(1), SimpleNamespace(now=0, monotonic=lambda: clock.now)
    attempt.alive.mkdir(parents=True)
    attempt.beats.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "other")
        write_job(run, 1, tag="", executor="local", job_id="7")
        supervisor = take(supervisor_root(run))
    attempt.job.write_text(json.dumps(files.read_json(attempt.job) | {"boot": "other"}))
    agent = files.FileLock(attempt.alive_of("0"))
    agent.acquire() if locked else supervisor._lock.release()
    monkeypatch.setattr(_takeover, "time", clock)
    monkeypatch.setattr(_takeover, "on_local_disk", lambda _: disk == "ext4")
    takeover = _takeover.Takeover(run)

    def gone_at(poll):
        clock.now = poll * poll_s
        attempt.beat("0").write_text(str(min(poll, beats)))
        takeover.poll(History(attempts=(AttemptHistory(number=1, tag="", reason="", intended_at=0.0),)))
        return not takeover.host

    assert next(filter(gone_at, range(200)), None) == polls
    assert read_job(run, 1).ended == bool(polls)
    if polls:
        assert not files.lock_is_held(agent.path)
        take(supervisor_root(run)).release()
    assert supervisor.holds() != bool(polls)
    supervisor.release()
    agent.release()


def test_every_failing_exit_code_has_a_cause_so_that_the_supervisor_acts():
    codes = [*range(-31, 0), *range(1, 75), *range(76, 256)]
    ends = (End(rank=0, node="0", code=code, step=1, phase="data", recorded=True) for code in codes)
    assert [end.code for end in ends if explain(end).cause is Cause.NONE] == []


def test_a_node_that_cannot_join_on_a_full_disk_keeps_its_name(small):
    run = create(small.root.path, config())
    run.attempt(1).submission.mkdir(parents=True)
    attempt = SimpleNamespace(number=1, submitted_at=1.0, ended=None, cancel=None)
    fill(small.root.path / "ballast")
    with pytest.raises(OSError, match="No space"):
        Membership(run, config(), 0, ["train"], print).poll(attempt, may_join=True)
    assert not run.attempt(1).alive_of("0").exists()
