"""`ciuic explain` on a run's speed, alone and against another run."""

import time
from dataclasses import replace

import pytest
import typer

from ciuic.cli.supervision.commands.explain import explain
from ciuic.formats.checkpoints.manifest import Manifest, Shard, digest_file, publish
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import encode
from ciuic.formats.protocol.code import write_code
from ciuic.formats.protocol.speed import Details
from ciuic.supervisor.adapters import leadership
from ciuic.supervisor.adapters.readers.rundir import Observer
from ciuic.supervisor.core.model.observation import CheckpointReading
from ciuic.supervisor.view import load
from tests.supervisor.core.make import BEGUN, NOW, events, node, seen, worker
from tests.supervisor.runs import bare_run, config_of
from tests.supervisor.schemas import check
from tests.supervisor.view.test_run_view import printed  # noqa: F401

WORK = {"data": 0.01, "forward": 0.3, "backward": 0.6, "optimizer": 0.09}
CODE = {"/project/train.py": "1111"}


def timed(*changes, **observed):
    """One node for each rank, whose phases differ from `WORK` by its changes."""
    ranks = [WORK | change for change in changes or ({}, {})]
    step_s = max(sum(spent.values()) for spent in ranks)
    details = Details(step_s=step_s, timed=50, samples=4, loader=1, calls=1).packed()
    nodes = [node(rank, worker(rank, spent=spent, details=details)) for rank, spent in enumerate(ranks)]
    return seen(*nodes, members=tuple(it.node for it in nodes), **observed)


@pytest.fixture
def stage(root, monkeypatch):
    observations = {}
    monkeypatch.setattr(time, "time", lambda: NOW)
    monkeypatch.setattr(Observer, "poll", lambda observer, *_: observations[observer._run.run_id])
    monkeypatch.setattr(load, "journal_trouble", lambda *_: "")

    def make(name, observation=None, *more, code=CODE, **job):
        job = {"nodes": 2, "workdir": "/project", **job}
        run = bare_run(root, name, config_of(run={"name": name}, job=job))
        run.journal.write_bytes(b"".join(map(encode, events(replace(BEGUN[0], run=name), *BEGUN[1:], *more))))
        write_code(run, code)
        observations[name] = observation or timed()
        return run

    make.observations = observations
    lock = leadership.take(root)
    yield make
    lock.release()


@pytest.fixture
def compared(printed):  # noqa: F811
    """Run a against run b: the JSON, and the lines of text."""

    def call(lang="en"):
        found = check("explain", printed(explain, "a", compare="b", as_json=True))["comparison"]
        return found, printed(explain, "a", lang, compare="b").splitlines()

    return call


@pytest.mark.parametrize(("slow", "fast"), ["ab", "ba"])
@pytest.mark.parametrize(
    ("ranks", "phase", "words"),
    [
        (({}, {"data": 0.51}), "data", "data (rank 1)"),
        (({"forward": 0.4, "backward": 1.0}, {}), "backward", "backward (rank 0)"),
        (({"save": 0.5}, {}), "save", "saves"),
        (({"evaluate": 0.5},) * 2, "evaluate", "evaluation"),
        (({"wait": 0.5},) * 2, "wait", "waiting"),
    ],
)
def test_the_answer_comes_first(stage, compared, slow, fast, ranks, phase, words):
    stage(slow, timed(*ranks))
    stage(fast)
    found, lines = compared()
    assert found["phase"] == phase
    assert lines[0].startswith(f"A step of {slow} takes 1.50 times as long as one of {fast}.")
    assert lines[0].endswith(f"is in {words}.")
    assert f"{slow}: speed: 1.5 s per step, 5.3 samples/s" in lines[:5]
    assert f"{fast}: speed: 1 s per step, 8.0 samples/s" in lines[:5]


def test_the_phases_are_side_by_side_in_either_language(stage, compared):
    stage("a", timed({}, {"data": 0.51}))
    stage("b")
    assert ["data", "510.0", "10.0"] in map(str.split, compared()[1])
    lines = compared("zh")[1]
    assert lines[0] == "a 的每步用时是 b 的 1.50 倍。差距最大的阶段是数据（rank 1），相差 0.5 秒。"
    assert ["数据", "510.0", "10.0"] in map(str.split, lines)
    assert "设置：没有差异" in lines


def test_names_and_run_directories_are_no_difference(stage, compared):
    for run in (stage("a"), stage("b", timed({"forward": 0.33}, {"forward": 0.33}))):
        write_code(run, CODE | {str(run.path / "sbatch/script"): "2222"})
    found, lines = compared()
    assert found["phase"] is None
    assert lines[0] == "The steps of both runs take equally long, within 5%."
    assert {"Settings: no difference", "Code: no difference", "Nodes: no difference"} <= set(lines)


def test_settings_code_and_nodes_that_differ(stage, compared):
    live = ev.HotSet(by="li", values={"lr_factor": 0.5})
    stage("a", timed({}, {}, {}), live, nodes=3, code=CODE | {"/project/new.py": "3", "/project/net.py": "4"})
    stage("b", workdir="/copy", code={"/copy/train.py": "1111", "/copy/net.py": "5"})
    found, lines = compared()
    assert found["differences"] == {
        "settings": {
            "job.nodes": ["3", "2"],
            "job.workdir": ["/project", "/copy"],
            "lr_factor": ["0.5", "-"],
        },
        "code": {"net.py": ["4", "5"], "new.py": ["3", "-"]},
        "libraries": {},
        "nodes": {"count": ["3", "2"], "names": ["n0 n1 n2", "n0 n1"], "ranks": ["3", "2"]},
    }
    assert "  job.nodes: 3 (other run: 2)" in lines


def test_of_a_long_command_only_the_arguments_that_differ_are_shown(stage, compared):
    command = ["python", "train.py", *(f"--option{number}=1" for number in range(300))]
    stage("a", command=[*command, "--workers", "0", "--bf16"])
    stage("b", command=[*command, "--workers", "4"])
    assert "  job.command: … --workers 0 --bf16 (other run: … --workers 4)" in compared()[1]


def test_many_differences_are_cut_in_text_only(stage, compared):
    stage("a", code={f"/project/{number}.py": "1" for number in range(40)} | CODE)
    stage("b")
    found, lines = compared()
    assert len(found["differences"]["code"]) == 40
    assert "  … and 10 more, which --json lists" in lines


def test_secrets_are_not_shown(stage, compared):
    for name in "ab":
        variables = {"DB_PASSWORD": f"hunter{name}", "PROXY": f"http://li:hunter{name}@host", "THREADS": name}
        stage(name, environment=variables, command=["train", "--api_key", f"hunter2{name}"])
    found, lines = compared()
    assert "hunter" not in f"{found}{lines}"
    assert found["differences"]["settings"]["job.environment.DB_PASSWORD"] == ["***", "***"]
    assert found["differences"]["settings"]["job.environment.THREADS"] == ["a", "b"]


def test_the_trainer_is_compared_across_installations_with_the_torch_of_its_checkpoint(stage, compared):
    for name, version in (("a", "2.13"), ("b", "2.9")):
        code = {f"/{name}/ciuic_progress.py": "1", f"/{name}/trainer/step.py": name}
        folder = stage(name, code=code, workdir="").checkpoints / "step-000000005-a0001-g0001"
        folder.mkdir()
        (folder / "weights").write_bytes(b"1")
        shards = (Shard(path="weights", size=1, xxh3=digest_file(folder / "weights")),)
        at = {"step": 5, "attempt": 1, "generation": 1}
        sizes = {"world_size": 2, "tokens": 0, "position": 0}
        publish(folder, Manifest(run=name, **at, **sizes, shards=shards, facts={"torch": version}))
        stage.observations[name] = timed(checkpoint=CheckpointReading(**at, path=str(folder)))
    differences = compared()[0]["differences"]
    assert differences["code"] == {"trainer/step.py": ["a", "b"]}
    assert differences["libraries"] == {"torch": ["2.13", "2.9"]}


def test_a_script_with_a_checkpoint_of_its_own_is_compared(stage, compared):
    for name in "ab":
        stage(
            name,
            timed(checkpoint=CheckpointReading(step=5, attempt=1, generation=1, path="/out/checkpoint-5")),
        )
    assert compared()[0]["runs"][0]["unknown"] == ["libraries"]


@pytest.mark.parametrize("content", [None, "{", '{"files": 1}'])
def test_what_is_not_known_is_said(stage, compared, content):
    stage("a")
    record = stage("b", seen()).code
    record.write_text(content) if content else record.unlink()
    found, lines = compared()
    assert lines[0] == "Speed cannot be compared: no steps were timed in the newest start of b."
    assert "Code: not recorded for b" in lines
    assert (found["differences"]["code"], found["runs"][1]["unknown"]) == ({}, ["code", "libraries"])


@pytest.mark.parametrize("name", ["nope", ""])
def test_an_unknown_other_run_is_an_error(stage, printed, capsys, name):  # noqa: F811
    stage("a")
    with pytest.raises(typer.Exit) as error:
        printed(explain, "a", compare=name)
    assert error.value.exit_code == 1
    assert (f"no run {name}" if name else "--compare needs a run") in capsys.readouterr().err


def test_explain_shows_the_speed_and_ends_with_the_advice_on_a_slow_rank(stage, printed):  # noqa: F811
    stage("a", timed({}, {"data": 0.51}))
    stage("b")
    text = printed(explain, "a")
    assert "speed: 1.5 s per step, 5.3 samples/s\nRank 1 on node n1 waits 0.51 s for data" in text
    assert text.splitlines()[-1].startswith("Next: Its loader has no workers")
    assert text.count("Its loader has no workers") == 1
    assert printed(explain, "b").endswith("Next: nothing to do\n")
