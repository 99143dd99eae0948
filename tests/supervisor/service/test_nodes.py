"""A command as one of several nodes: its position, its refusals, the job's state and the supervisor's election."""

import errno
import os
import shlex
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciuic.agent.command.command_environment import for_joined
from ciuic.agent.network import Link
from ciuic.agent.workers.launch import place_of
from ciuic.cli.launch.follow import Followed
from ciuic.cli.supervision.follow import _Follower
from ciuic.cli.supervision.terminal import Terminal
from ciuic.config import ConfigError, RunConfig
from ciuic.config.launchers import launcher_of
from ciuic.formats.protocol.control import Go, create_go
from ciuic.formats.run_id import supervisor_root
from ciuic.slurm.scheduler.platform import PlatformQueue, current, exit_marker, node_name
from ciuic.slurm.scheduler.queue import Job
from ciuic.slurm.submission import master as _master
from ciuic.slurm.submission.create import create_run, first_attempt
from ciuic.slurm.submission.identity import choose_supervisor, same_on_its_node
from ciuic.slurm.submission.platforms import position
from ciuic.supervisor.adapters.leadership import OvertakenError, take
from ciuic.supervisor.service.node import membership
from ciuic.supervisor.service.node.election import SILENT_S, START_S, Election
from tests.commands import run_ciuic


def variables(text):
    return dict(word.split("=") for word in shlex.split(text))


def config(command="train", nodes=2):
    job = {"executor": "platform", "nodes": nodes, "launch": "node", "command": shlex.split(command)}
    return RunConfig.model_validate({"job": job})


def submitted(root, nodes=2):
    settings = config(nodes=nodes)
    run = create_run(settings, root, lambda new: choose_supervisor(new, settings), "job")
    first_attempt(run, settings)
    for folder in (run.attempt(1).alive, run.attempt(1).beats, run.attempt(1).logs):
        folder.mkdir()
    return run


@pytest.mark.parametrize(
    ("given", "command"),
    [
        ("PET_NODE_RANK=1 PET_NNODES=3 PET_MASTER_ADDR=a RANK=8 WORLD_SIZE=24", "train"),
        ("PET_NODE_RANK=1 PET_NNODES=1:3 MASTER_ADDR=a", "train"),
        ("JOB_COMPLETION_INDEX=1 PET_NNODES=3 MASTER_ADDR=a", "train"),
        ("NODE_RANK=1 NNODES='3\r' MASTER_ADDR=a PET_NNODES=", "train"),
        ("RANK=1 NNODES=3 MASTER_ADDR=a", "train"),
        ("RANK=1 WORLD_SIZE=3 MASTER_ADDR=a", "train"),
        ("RANK=8 WORLD_SIZE=24 GROUP_RANK=1 GROUP_WORLD_SIZE=3 MASTER_ADDR=a", "train"),
        ("MLP_ROLE_INDEX=1 MLP_WORKER_NUM=3 MLP_WORKER_0_HOST=a MASTER_ADDR=localhost", "train"),
        ("VC_TASK_INDEX=1 MA_NUM_HOSTS=3 VC_WORKER_HOSTS=a,b,c", "train"),
        ("VC_TASK_INDEX=0 VC_MASTER_NUM=1 VC_WORKER_NUM=2 RANK=1 WORLD_SIZE=3 MASTER_ADDR=a", "train"),
        ("VC_TASK_INDEX=0 VC_CHIEF_NUM=1 VC_WORKER_NUM=2 RANK=1 WORLD_SIZE=3 MASTER_ADDR=a", "train"),
        ("VC_TASK_INDEX=0 VC_CHIEF_NUM=1 VC_WORKER_NUM=2 NODE_RANK=1 MASTER_ADDR=a", "train"),
        ("VC_TASK_INDEX=1 VC_WORKER_NUM=3 VC_WORKER_HOSTS=a,b,c", "train"),
        ("VC_TASK_INDEX=1 VC_GPU_TRAINER_NUM=3 VC_GPU_TRAINER_HOSTS=a,b,c VC_MASTER_NUM=0", "train"),
        ("SKYPILOT_NODE_RANK=1 SKYPILOT_NUM_NODES=3 SKYPILOT_NODE_IPS='a\nb\nc'", "train"),
        ("NNODES=9 NODE_RANK=5", "torchrun --nnodes=3 --node-rank 1 --master_addr a train.py --nnodes 7"),
        ("", "accelerate launch --num_machines 3 --machine_rank 1 --main_process_ip a train.py"),
        (
            "RANK=1 WORLD_SIZE=3 MASTER_ADDR=a",
            "sh -c 'torchrun --nnodes $WORLD_SIZE --node_rank $RANK train.py'",
        ),
    ],
)
def test_each_source_gives_the_index_the_count_and_the_master(given, command):
    found = position(variables(given), launcher_of(config(command).job))
    assert (found.rank, found.nodes, found.master) == (1, 3, "a")


@pytest.mark.parametrize(
    ("given", "arguments", "code", "words"),
    [
        ("RANK=0 WORLD_SIZE=2", "run true", 78, "ciuic run --follow --id JOB"),
        ("RANK=1 WORLD_SIZE=2", "run --nodes 2 true", 78, "WORLD_SIZE=2"),
        ("NNODES=2", "submit recipe.toml", 78, "ciuic submit --follow --id JOB"),
        ("", "run -- ./torchrun --nnodes 2 -m a --token hunter2hunter2", 78, "--nnodes 2 describes"),
        ("", "run --executor slurm -- ./torchrun --nnodes 2 -m a", 78, "pass --nodes 2"),
        ("", "run sh two.sh", 0, "has --nnodes 2"),
        ("", "run --nodes 2 --node-rank 1 true", 78, "needs --id"),
        ("NNODES=two", "run --id a true", 78, "not a number"),
        ("NNODES=2 NODE_RANK=-1", "run --id a true", 78, "no valid index"),
        ("VC_TASK_INDEX=0 VC_MASTER_NUM=1 VC_WORKER_NUM=2", "run --id a true", 78, "no valid index"),
        ("VC_TASK_INDEX=0 VC_MASTER_NUM=1 VC_WORKER_NUM=2", "run true", 78, "VC_MASTER_NUM+VC_WORKER_NUM=3"),
        ("VC_TASK_INDEX=0 VC_BOARD_NUM=1 VC_WORKER_NUM=1 NNODES=1", "run --id a true", 0, "executor local"),
        ("", "run --id a --node-rank 1 true", 78, "index is 1"),
        ("NNODES=2 NODE_RANK=0", "run --id a --nodes 3 true", 78, "differ"),
        ("NNODES=2 NODE_RANK=0", "run --id a -- ./torchrun --standalone -m a", 78, "--standalone"),
        ("NNODES=2 NODE_RANK=0", "run --id a --set job.spare_nodes=1 true", 78, "spare_nodes"),
        ("RANK=0 WORLD_SIZE=2 TORCHELASTIC_RUN_ID=x", "run --id a true", 78, "once per node"),
        ("RANK=8 WORLD_SIZE=24", "run --id a --nodes 3 --node-rank 1 true", 0, "one of 3 nodes"),
        ("NNODES=3 NODE_RANK=1", "submit --id a recipe.toml", 0, "one of 3 nodes"),
        ("", "submit --id a --node-rank 1 --set job.nodes=3 recipe.toml", 0, "one of 3 nodes"),
        ("WORLD_SIZE=8", "run true", 0, "executor local"),
        ("NNODES=2", "run --nodes 2 true", 0, "executor local"),
        ("NNODES=1 NODE_RANK=0", "run --id a true", 0, "executor local"),
    ],
)
def test_a_command_that_would_train_alone_or_never_is_refused(tmp_path, given, arguments, code, words):
    (tmp_path / "recipe.toml").write_text('[job]\ncommand = ["true"]\n')
    (tmp_path / "two.sh").write_text("torchrun --nnodes 2 --node_rank $1 -m a\n")
    for name in ("torchrun", "true", "sh"):
        (tmp_path / name).touch(0o755)
    verb, *rest = arguments.split()
    done = run_ciuic(verb, "--dry-run", *rest, env={"PATH": str(tmp_path), **variables(given)}, cwd=tmp_path)
    assert (done.returncode, words in done.stdout + done.stderr) == (code, True), done.stderr
    assert "hunter2" not in done.stderr


@pytest.mark.parametrize(
    ("recorded", "own", "same"),
    [
        ("--rank 0 --seed 0 --log=n0.txt", "--rank 12 --seed 0 --log=n12.txt", True),
        ("--endpoint job-0.a:1 --ip 10.0.0.7", "--endpoint job-0.b:1 --ip 10.1.2.3", True),
        ("--master localhost", "--master 10.0.0.7", True),
        ("--rank 0", "--rank 2", False),
        ("--steps 100", "--steps 1012", False),
        ("--lr 0.5", "--lr 12.5", False),
        ("--lr 1.0", "--lr 1.12", False),
        ("--rank 0", "--rank 0 --more", False),
    ],
)
def test_commands_may_differ_only_in_what_belongs_to_their_node(recorded, own, same):
    assert (
        same_on_its_node(recorded.split(), own.split(), [("0", "12"), ("job-0.a", "job-0.b"), ("", "")])
        == same
    )


@pytest.mark.parametrize(
    ("given", "command", "expected"),
    [
        ("", "torchrun a.py", "PET_NNODES=2 PET_NODE_RANK=1 PET_MASTER_ADDR=ours PET_MASTER_PORT=7 RANK="),
        ("MLP_WORKER_0_HOST=a", "swift sft", "NNODES=2 MASTER_ADDR=a MASTER_PORT=29500 NCCL_SOCKET_IFNAME="),
        ("RANK=8 WORLD_SIZE=16", "train", "RANK=8 WORLD_SIZE=16 LOCAL_RANK= OMP_NUM_THREADS="),
        ("", "sh -c 'torchrun --nnodes $N a.py; torchrun b.py'", "PET_NNODES="),
    ],
)
def test_the_program_gets_only_the_variables_that_it_lacks(given, command, expected):
    go = Go(attempt=1, generation=2, members=("0", "1-restart1"), master="ours", port=7)
    launch = SimpleNamespace(
        go=go,
        run_dir="/r",
        node="1-restart1",
        ranks_per_node=1,
        pages=Path("/p"),
        cpus=(),
        threads=(),
        control=None,
        link=Link(interface="ib0", address=""),
    )
    found = for_joined(config(command), variables(given), {}, place_of(launch, 0), launch)
    assert {name: found.get(name, "") for name in variables(expected)} == variables(expected)


def test_storage_without_hard_links_is_refused_and_left_empty(tmp_path, monkeypatch):
    def link(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(ConfigError, match="does not support hard links"):
        create_run(config(), tmp_path)
    assert not list(tmp_path.iterdir())


def test_the_newest_names_stay_in_the_order_of_their_ranks():
    names = [node_name(rank, restarts) for rank in (10, 2, 1) for restarts in range(12 - rank)]
    assert current(names) == ("1-restart10", "2-restart9", "10-restart1")


def test_silence_ends_a_job_only_when_it_is_ending(tmp_path):
    run, clock = submitted(tmp_path), SimpleNamespace(now=0)
    queue, job, place = PlatformQueue(lambda: clock.now), Job(run=run, attempt=1), run.attempt(1)

    def after_a_minute(*beating):
        for _ in range(60):
            clock.now += 1
            for name in beating:
                place.alive_of(name).touch()
                place.beat(name).write_text(str(clock.now))
            seen = queue.poll([job])[job.key]
        return seen

    assert "node 0" in after_a_minute("1").reason
    assert "node 1" in after_a_minute("0").reason
    assert after_a_minute("0", "1-restart1").state == "running"
    create_go(run, Go(attempt=1, generation=1, members=("0", "1-restart1"), master="a", port=1))
    exit_marker(place, "1").touch()
    assert after_a_minute().state == "running"
    queue.cancel(job, force=True)
    assert after_a_minute("0").state == "running"
    assert after_a_minute().state.ended


def test_one_node_takes_over_from_a_silent_supervisor_and_another_if_that_one_dies_too(tmp_path, monkeypatch):
    run, clock = submitted(tmp_path), SimpleNamespace(now=0)
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "other")
        old = take(supervisor_root(run))
    nodes, wins = [Election(run, lambda: clock.now) for _ in range(5)], []
    for clock.now in range(50):
        if clock.now <= 20:
            old.beat()
        for node in [node for node in nodes if node.won()]:
            wins.append(clock.now)
            nodes.remove(node)
    assert wins[0] == 20 + SILENT_S
    assert len(wins) == 2
    assert wins[1] >= wins[0] + START_S
    new = take(supervisor_root(run))
    with pytest.raises(OvertakenError):
        old.check()
    old.release()
    new.release()


def test_a_slow_start_gets_more_time_and_a_new_node_waits_only_for_the_last_round(tmp_path):
    run, clock = submitted(tmp_path), SimpleNamespace(now=0)

    def wins(node, seconds):
        return [clock.now for clock.now in seconds if node.won()]

    assert wins(Election(run, lambda: clock.now), range(50)) == [1, 1 + START_S, 1 + 3 * START_S]
    assert wins(Election(run, lambda: clock.now), range(50, 120)) == [51 + 3 * START_S]


def test_a_node_reads_no_more_in_a_large_job(tmp_path, monkeypatch):
    monkeypatch.setattr(
        membership.subprocess, "Popen", lambda *_, **__: SimpleNamespace(pid=7, poll=lambda: None)
    )

    def calls(nodes):
        run, seen = submitted(tmp_path / str(nodes), nodes), []
        place, leadership = run.attempt(1), take(supervisor_root(run))
        for name in map(str, range(2, nodes)):
            for path in (place.alive_of(name), place.beat(name), place.log(name)):
                path.touch()
        followed = Followed(
            run=run, interrupts=SimpleNamespace(terminated=False), continues=True, node_rank=1
        )
        follower = _Follower(followed, Terminal(), SimpleNamespace(pid=0))
        with monkeypatch.context() as patch:
            for plain in (os.open, os.stat):
                patch.setattr(os, plain.__name__, lambda *a, call=plain, **k: seen.append(a) or call(*a, **k))
            for _ in range(3):
                follower.node.poll()
                follower._observe()
                follower._show(follower._read_journal())
        leadership.release()
        assert follower.node.member.name == "1"
        return sum(str(run.path) in str(item[0]) for item in seen)

    assert calls(200) == calls(3) > 0


@pytest.mark.parametrize(
    ("starts", "outdated"),
    [
        ([("a", True), ("a", True)], False),
        ([("a", False), ("a", False)], False),  # a name, or a service's address
        ([("localhost", False)], False),
        ([("a", True), ("a", False)], True),
        ([("a", False), ("b", False), ("c", True)], True),
        ([("a", True), ("b", True), ("a", True)], False),
    ],
)
def test_a_master_is_replaced_only_after_node_0_has_left_it(tmp_path, monkeypatch, starts, outdated):
    run = submitted(tmp_path)
    for master, own in starts:
        monkeypatch.setattr(_master, "_is_own_address", lambda _, own=own: own)
        _master.record_master(run, master)
    command, given = (
        "torchrun --rdzv-endpoint={0}:1 --master_addr {0} t.py --out a",
        "MASTER_ADDR={0} OTHER=a",
    )
    job, found = _master.with_present_master(
        run, config(command.format("a")).job, variables(given.format("a")), "new"
    )
    master = "new" if outdated else "a"
    assert (job.command, found) == (command.format(master).split(), variables(given.format(master)))


@pytest.mark.parametrize(
    ("given", "executor"), [("JOB_COMPLETION_INDEX=1", "platform"), ("NNODES=2", "slurm")]
)
def test_an_installed_sbatch_is_not_used_by_a_node_with_an_index(tmp_path, given, executor):
    for name in ("sbatch", "true"):
        (tmp_path / name).symlink_to("/bin/true")
    done = run_ciuic(
        "run",
        "--dry-run",
        "--id=a",
        "--nodes=2",
        "true",
        env={"PATH": str(tmp_path), **variables(given)},
        cwd=tmp_path,
    )
    assert f"executor {executor}" in done.stderr


@pytest.mark.parametrize(
    ("value", "options", "valid"),
    [
        ("", [], False),
        ("False\n", [], True),
        ("off", [], False),
        ("off", ["--set=metadata.labels.ciuic.io/watchdog=true"], True),
    ],
)
def test_a_pods_label_overrides_the_recipe_and_yields_to_the_command_line(tmp_path, value, options, valid):
    (tmp_path / "job.toml").write_text(
        'job.command = ["true"]\nmetadata.labels."ciuic.io/watchdog" = "maybe"'
    )
    done = run_ciuic("check", "job.toml", *options, env={"CIUIC_LABEL_WATCHDOG": value}, cwd=tmp_path)
    assert done.returncode == (0 if valid else 78), done.stderr
    assert valid or repr(value or "maybe") in done.stderr


@pytest.mark.parametrize(
    ("host", "beats", "won_at"), [("old", 0, 3), ("old", 2, 1 + SILENT_S), ("other", 0, SILENT_S)]
)
def test_a_replacement_takes_over_sooner_from_a_supervisor_on_the_lost_host(
    tmp_path, monkeypatch, host, beats, won_at
):
    run, clock = submitted(tmp_path), SimpleNamespace(now=0)
    with monkeypatch.context() as there:
        there.setattr("socket.gethostname", lambda: "old")
        old = take(supervisor_root(run))
    node = Election(run, lambda: clock.now)
    while not node.won(host):
        clock.now += 1
        if clock.now < beats:
            old.beat()
    old.release()
    assert clock.now == won_at
