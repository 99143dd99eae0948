"""The same command in several containers, which the test starts, stops and replaces as a platform would."""

import random
import shutil
import signal
import socket
import sys
import time
import uuid
from functools import partial

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.layout import Root
from ciuic.formats.protocol.control import read_control
from ciuic.supervisor.adapters.leadership import read_holder
from ciuic.system.process_tree import arguments_of, send
from tests.end_to_end.conftest import RECIPE
from tests.end_to_end.small import SMALL
from tests.harness.run import Run
from tests.ports import free_ports
from tests.storage import CREDENTIALS
from tests.terminal import CIUIC
from tests.waiting import wait_for

slow = pytest.mark.slow
UNWATCHED = "metadata.labels.ciuic.io/watchdog=false"
TRAIN = (sys.executable, "-m", "torch.distributed.run", "train.py")
# Each node counts by itself. It saves every fifth step, and on request.
COUNTER = """
import os, pathlib, signal, sys
import gate
node = os.environ["NODE_RANK"]
asked, saved = [], pathlib.Path(f"saved-{node}")
signal.signal(signal.SIGUSR1, lambda *_: (asked.append(1), pathlib.Path(f"asked-{node}").touch()))
print("output of node", node)
for step in range(int(saved.read_text() or 0) if saved.exists() else 0, 20):
    gate.reach(step)
    if asked or step % 5 == 0:
        saved.write_text(str(step))
    if asked:
        sys.exit(75)
    with open(f"steps-{node}", "a") as file:
        print(step, file=file)
"""


class Job:
    """`nolock`: each node has its own boot id, and a mount whose locks reach no other."""

    def __init__(self, harness, *program, count=2, settings=(), nolock=False, verb="run"):
        if nolock and not shutil.which("bindfs"):
            pytest.skip("needs bindfs")
        if not program:
            (harness.project / "counter.py").write_text(COUNTER)
            program, settings = (sys.executable, "counter.py"), ("checkpoint.resume=self", *settings)
        options = harness._options(["node.interface=lo", "monitor.node_silent_s=8", *settings])
        self.words = [CIUIC, verb, "--follow", "--id=job", *options, "--", *program]
        self.harness, self.count, self.nolock, self.nodes = harness, count, nolock, {}
        self.run = Run(harness, harness.root.run("job"))

    def start(self, *ranks, variables="PET_NODE_RANK={rank} PET_NNODES={count}", before=()):
        for rank in ranks or range(self.count):
            given = variables.format(rank=rank, count=self.count).split()
            words = [str(word).replace("$RANK", str(rank)) for word in self.words]
            boot = str(uuid.uuid4()) if self.nolock else ""
            self.nodes[rank] = self.harness.container(
                *before, "env", *given, *words, host=f"pod{rank}", boot=boot, nolock=self.nolock
            )

    def hold(self, step):
        gate = self.harness.gate(step)
        self.start()
        self.reach(gate)
        self.wait(lambda: self.run.events(ev.GenerationWent), "the record of the start")
        return gate

    def wait(self, condition, what):
        return wait_for(condition, 120, what)

    def reach(self, gate):
        self.nodes[0].wait(lambda: gate.arrivals() >= self.count, str(gate))

    def supervising(self) -> int:
        lock = Root(path=self.run.directory.path).supervisor(0).lock
        return int(self.wait(lambda: read_holder(lock), "a supervisor").host.removeprefix("pod"))

    def asked(self):
        self.wait(
            lambda: len(list(self.harness.project.glob("asked-*"))) == self.count, "the signals to save"
        )

    def exit_codes(self):
        return [node.exit_code() for node in self.nodes.values()]

    def causes(self):
        return [item.cause for item in self.run.events(ev.Judged)]

    def steps(self):
        """Those of every node, which must be the same."""
        (text,) = {(self.harness.project / f"steps-{rank}").read_text() for rank in range(self.count)}
        return list(map(int, text.split()))

    def alerts(self, text):
        return sum(text in item for item in self.harness.bot.texts())


def have_snapshots(job):
    return all(beat.health.get("snapshots", {}).get("step", 0) > 0 for beat in job.run.heartbeats())


@pytest.mark.timeout(600)
@pytest.mark.parametrize("nolock", [False, pytest.param(True, marks=slow)])
def test_a_killed_rank_a_replaced_node_and_sigterm_leave_the_losses_of_an_undisturbed_run(harness, nolock):
    harness.add("snapshot_loop.py")
    job = Job(harness, *TRAIN, settings=["checkpoint.memory_interval_steps=1"], nolock=nolock)
    first, second, third = harness.gate(4), harness.gate(8), harness.gate(14)
    job.start()
    job.reach(first)
    job.nodes[1].kill_rank(first, 1)
    first.open()

    job.reach(second)
    job.wait(lambda: job.run.events(ev.Recovered) and have_snapshots(job), "snapshots")
    job.nodes[lost := job.supervising()].kill()
    second.open()
    job.start(lost)

    job.reach(third)
    job.wait(lambda: len(job.run.events(ev.Recovered)) == 2, "the second recovery")
    before = len((harness.project / "events").read_text().splitlines())
    job.nodes[1].signal(signal.SIGTERM)
    job.wait(lambda: read_control(job.run.directory).phase == "save", "the request to save")
    sequence = max(beat.sequence for beat in job.run.heartbeats())
    job.wait(
        lambda: max(beat.sequence for beat in job.run.heartbeats()) > sequence + 15, "the agents' next polls"
    )
    third.open()
    assert job.nodes[1].exit_code() == 143
    status = " ".join(harness.ciuic("status", "job").stdout.split())
    assert all(words in status for words in ("SIGTERM to node 1", "start the same command"))
    job.start(1)
    assert job.exit_codes() == [0, 0]

    control = (
        harness.control(*TRAIN[:3], "--standalone", "--nproc_per_node=2", "train.py") / "events"
    ).read_text()
    losses = (harness.project / "events").read_text().splitlines()
    assert list(dict.fromkeys(losses)) == control.splitlines()
    assert losses[before:] == control.splitlines()[14:]
    assert job.causes() == ["signal", "node-failure"]
    assert [item.warm for item in job.run.events(ev.GenerationWent)] == [False, True, False, False]
    assert [item.tier for item in job.run.events(ev.GenerationResumed)][1:] == ["memory", "peer", "disk"]
    assert (job.alerts("Action:"), job.alerts("paused by SIGTERM")) == (2, 1)
    said = "".join([*harness.bot.texts(), *(node.output() for node in job.nodes.values())]).lower()
    assert [word for word in ("slurm", "queue") if word in said] == []


def test_each_node_keeps_its_variables_arguments_and_output(harness):
    script = (
        'echo "saw $0 $RANK $WORLD_SIZE $MASTER_ADDR:$MASTER_PORT $PET_NODE_RANK $OWN ${LOCAL_RANK-none}"'
    )
    job = Job(harness, "sh", "-c", script.replace("$RANK", "${RANK}"), "--rank=$RANK", count=3)
    variables = "RANK={rank} WORLD_SIZE=3 MASTER_ADDR=localhost MASTER_PORT=1234 OWN=x{rank}"
    job.start(2, 1, variables=variables)
    job.nodes[2].expect("waiting for node 0 to start")
    assert "waiting for node 0" in harness.ciuic("status", "job").stdout
    job.start(0, variables=variables)
    assert job.exit_codes() == [0, 0, 0]
    for rank, node in job.nodes.items():
        seen = [line for line in node.output().splitlines() if line.startswith("saw")]
        assert seen == [f"saw --rank={rank} {rank} 3 localhost:1234 {rank} x{rank} none"]
    job.start(0, variables=variables)
    job.start(1, variables="RANK=1 WORLD_SIZE=2")
    job.words.append("--lr=2")
    job.start(2, variables=variables)
    assert job.exit_codes() == [78, 78, 0]
    assert (job.causes(), len(job.run.history().attempts)) == ([], 1)


@slow
@pytest.mark.parametrize("nolock", [False, True])
@pytest.mark.parametrize("ending", ["sigterm", "kill", "kill-while-saving"])
def test_all_nodes_end_and_start_again(harness, ending, nolock):
    job = Job(harness, count=3, nolock=nolock)
    gate = job.hold(7)
    if ending != "kill":
        for node in job.nodes.values():
            node.signal(signal.SIGTERM)
        job.asked()
    for node in job.nodes.values() if ending != "sigterm" else ():
        node.kill()
    gate.open()
    assert ending != "sigterm" or job.exit_codes() == [143] * 3
    job.start()
    assert job.exit_codes() == [0] * 3
    assert job.steps() == [*range(7), *range(7 if ending == "sigterm" else 5, 20)]
    assert job.causes() == ["node-failure"] * (ending == "kill")
    assert job.alerts("paused by SIGTERM") == job.alerts("command was started again") == (ending != "kill")


@slow
@pytest.mark.parametrize("nolock", [False, True])
def test_an_early_replacement_lets_its_predecessor_save(harness, nolock):
    job = Job(harness, nolock=nolock)
    gate = job.hold(7)
    old = job.nodes[rank := job.supervising()]
    job.start(rank)
    job.nodes[rank].expect("takes its place when it ends")
    job.nodes[rank].signal(signal.SIGTERM)
    assert (job.nodes[rank].exit_code(), job.run.events(ev.RequestTaken)) == (143, [])
    job.start(rank)
    job.nodes[rank].expect("takes its place when it ends")
    old.signal(signal.SIGTERM)
    job.asked()
    gate.open()
    assert [old.exit_code(), *job.exit_codes()] == [143, 0, 0]
    assert (job.steps(), job.causes()) == (list(range(20)), [])


@slow
@pytest.mark.parametrize("replaced", [False, True])
def test_a_frozen_node_that_wakes_up_joins_again_or_leaves_its_replacement_alone(harness, replaced):
    job = Job(harness)
    first = harness.gate(7, generation=1)
    job.start()
    job.reach(first)
    second, old = harness.gate(12), job.nodes[rank := job.supervising()]
    old.signal(signal.SIGSTOP, everyone=True)
    job.wait(lambda: job.alerts("start the same command"), "the alert of the node that has taken over")
    if replaced:
        job.start(rank)
        job.reach(second)
        old.signal(signal.SIGTERM)
    old.signal(signal.SIGCONT, everyone=True)
    assert not replaced or old.exit_code() == 143
    second.open()
    assert job.exit_codes() == [0, 0]
    assert (job.steps(), job.causes()) == ([*range(7), *range(5, 20)], ["node-failure"])
    assert len(job.run.history().attempts) == 1


@slow
@pytest.mark.parametrize("limit", [4, 0])
def test_a_killed_agent_is_started_again_also_after_the_terminal_has_closed(harness, limit):
    job = Job(harness, settings=[f"supervisor.in_place_limit={limit}"])
    gate = harness.gate(7, attempt=1, generation=1)
    job.start()
    job.reach(gate)
    job.nodes[1].signal(signal.SIGHUP)
    send(
        next(item for item in job.nodes[1].processes() if "ciuic.agent" in arguments_of(item.pid)),
        signal.SIGKILL,
    )
    assert job.exit_codes() == [0, 0]
    assert (job.steps(), job.causes()) == ([*range(7), *range(5, 20)], ["node-failure"])


@slow
@pytest.mark.parametrize("ending", ["kill", "sigterm"])
def test_nodes_do_not_wait_for_ever_and_the_run_continues_when_all_are_back(harness, ending):
    job = Job(harness, settings=["supervisor.orphan_s=20"])
    gate = job.hold(7)
    lost = 1 - job.supervising()
    job.nodes[lost].signal(signal.SIGKILL if ending == "kill" else signal.SIGTERM)
    if ending == "sigterm":
        job.asked()
        gate.open()
    assert job.nodes[1 - lost].exit_code() == 143
    gate.open()
    job.start(lost)
    assert job.nodes[lost].exit_code() == 143
    assert job.alerts(f"still waiting for node {1 - lost}") == 1
    job.start()
    assert job.exit_codes() == [0, 0]
    assert job.steps()[-1] == 19


@slow
@pytest.mark.parametrize("stop", ["pause", "cancel"])
def test_a_persons_stop_ends_all_nodes_until_resume(harness, stop):
    job = Job(harness, nolock=True)
    gate = job.hold(7)
    assert "command again" not in harness.ciuic("status", "job").stdout
    person = harness.container(CIUIC, stop, "job", boot="login", nolock=True)
    if stop == "pause":
        job.asked()
        gate.open()
    assert [person.exit_code(), *job.exit_codes()] == [0, 77, 77]
    gate.open()
    job.start()
    assert job.exit_codes() == [77, 77]
    assert "command again" in harness.ciuic("resume", "job").stderr
    job.start()
    assert (job.exit_codes(), job.causes()) == ([0, 0], [])


@slow
def test_a_persons_pause_after_sigterm_changes_the_advice(harness):
    job = Job(harness)
    gate = job.hold(7)
    for node in job.nodes.values():
        node.signal(signal.SIGTERM)
    job.asked()
    gate.open()
    assert job.exit_codes() == [143, 143]
    assert "same command" in " ".join(harness.ciuic("status", "job").stdout.split())
    harness.ciuic("pause", "job")
    status = " ".join(harness.ciuic("status", "job").stdout.split())
    assert "same command" not in status
    assert "resume job" in status


@slow
def test_a_run_whose_nodes_are_all_dead_can_be_cancelled(harness):
    job = Job(harness)
    job.hold(7)
    for node in job.nodes.values():
        node.kill()
    harness.ciuic("cancel", "job")
    assert job.run.history().state == "cancelled"


@slow
@pytest.mark.parametrize(("settings", "code"), [([], 77), ([UNWATCHED], 1)])
def test_a_failure_on_one_node_is_never_a_success_on_another(harness, settings, code):
    job = Job(harness, "sh", "-c", "exit $NODE_RANK", settings=settings)
    job.start()
    assert job.exit_codes() == [code, code]


@pytest.mark.parametrize("count", [1, pytest.param(2, marks=slow)])
@pytest.mark.parametrize("setting", [UNWATCHED, pytest.param("supervisor.observe_only=true", marks=slow)])
def test_an_unmanaged_run_continues_only_when_its_command_is_started_again(harness, setting, count):
    job = Job(harness, count=count, settings=[setting])
    start = partial(job.start, variables="NODE_RANK={rank} NNODES={count} RANK={rank}")
    crash, loss, sigterm = harness.gate(2), harness.gate(7), harness.gate(12)
    start()
    job.reach(crash)
    job.nodes[0].kill_rank(crash, 0)
    assert job.exit_codes() == [1] * count
    crash.open()
    start()
    job.reach(loss)
    job.nodes[0].kill()
    start(0)
    job.nodes[0].wait(lambda: loss.arrivals() == 2 * count, "the restart")
    loss.open()
    job.reach(sigterm)
    job.nodes[0].signal(signal.SIGTERM)
    job.asked()
    sigterm.open()
    assert job.nodes[0].exit_code() == 143
    start(0)
    assert job.exit_codes() == [0] * count
    assert job.steps() == [0, 1, *range(7), *range(5, 20)]
    assert bool(harness.bot.texts()) == (setting != UNWATCHED)


@slow
@pytest.mark.parametrize("setting", [UNWATCHED, "supervisor.observe_only=true"])
def test_an_unmanaged_run_is_not_restarted_for_a_hang(harness, setting):
    harness.add("snapshot_loop.py")
    job = Job(harness, *TRAIN, settings=[setting, "monitor.hang_floor_s=3", "monitor.hang_grace_s=1"])
    gate, log = harness.gate(15, rank=1), job.run.directory.path / ".supervisor/0/follow.log"
    job.start()
    job.nodes[0].wait(lambda: gate.arrivals() and "hung" in log.read_text(), "the verdict")
    job.wait(lambda: setting == UNWATCHED or job.alerts("Action:"), "the alert")
    gate.open()
    assert job.exit_codes() == [0, 0]
    assert (job.run.history().at, job.run.history().failures) == ((1, 1), ())
    assert bool(harness.bot.texts()) == (setting != UNWATCHED)


@slow
def test_a_folder_that_is_not_shared_is_refused_on_every_node(harness):
    job = Job(harness, settings=["monitor.start_s=5"])
    job.start(before=["sh", "-c", 'mount -t tmpfs own "$CIUIC_ROOT" && exec "$@"', "sh"])
    assert job.exit_codes() == [78, 78]
    assert all("(tmpfs) is not shared" in node.output() for node in job.nodes.values())
    assert not list(harness.project.glob("steps-*"))


@slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("program", ["transformers", "builtin"])
def test_ten_random_losses_change_no_loss(harness, corpus, program, seed):
    chance, settings = (
        random.Random(f"{program} {seed}"),
        ["supervisor.max_failures=30", "checkpoint.memory_interval_steps=1"],
    )
    if program == "builtin":
        settings += [
            *SMALL,
            f"data.path={corpus}",
            "run.steps=24",
            "checkpoint.interval_steps=5",
            "job.ranks_per_node=1",
        ]
        control = harness.train(RECIPE, *settings, "job.nodes=2")
        harness.ciuic("wait", control.id)
        settings.append(f"job.environment.PYTHONPATH={harness.project}")
        job = Job(harness, RECIPE, settings=settings, verb="submit", nolock=seed == 2)
    else:
        harness.add("snapshot_trainer.py")
        control = harness.control(*TRAIN[:3], "--standalone", "--nproc_per_node=2", "train.py")
        job = Job(harness, *TRAIN, settings=settings, nolock=seed == 2)
    gates = [harness.gate(step) for step in range(3, 23, 2)]
    job.start()
    for gate in gates:
        job.reach(gate)
        at = {(item.attempt, item.generation) for item in gate.arrived()}
        assert (gate.arrivals(), len(at)) == (2, 1), "one training at a time"
        lost = chance.choice([(), (0,), (1,), (0, 1)])
        print(gate, "lost nodes:", lost)
        if not lost:
            job.nodes[rank := chance.randrange(2)].kill_rank(gate, rank)
        for rank in lost:
            job.nodes[rank].kill()
        gate.open()
        for rank in lost:
            job.start(rank)
    assert job.exit_codes() == [0, 0]
    assert len(job.causes()) == len(gates)
    if program == "builtin":
        assert job.run.losses() == control.losses() != {}
    else:
        ours, plain = (
            {line for line in (folder / "events").read_text().splitlines() if line.startswith("loss")}
            for folder in (harness.project, control)
        )
        saved = [folder / "out/checkpoint-24/model.safetensors" for folder in (harness.project, control)]
        assert saved[0].read_bytes() == saved[1].read_bytes()
        assert ours == plain != set()


@slow
def test_nodes_lost_together_are_named_together_and_the_survivor_gets_the_new_master(harness):
    script = f'echo "master $MASTER_ADDR"; exec {sys.executable} counter.py'
    (harness.project / "counter.py").write_text(COUNTER)
    job = Job(harness, "sh", "-c", script, count=3, settings=["checkpoint.resume=self"])
    gate, variables = harness.gate(7, generation=1), "NODE_RANK={rank} NNODES=3 MASTER_ADDR="
    job.start(2, variables=variables + "127.0.0.2")
    assert job.supervising() == 2
    job.start(0, 1, variables=variables + "127.0.0.2")
    job.reach(gate)
    job.nodes[0].kill()
    job.nodes[1].kill()
    job.nodes[2].expect("start the same command")
    job.start(0, 1, variables=variables + "127.0.0.3")
    assert job.exit_codes() == [0, 0, 0]
    assert [item.nodes for item in job.run.events(ev.Judged)] == [("0", "1")]
    seen = [line for line in job.nodes[2].output().splitlines() if line.startswith("master")]
    assert seen == ["master 127.0.0.2", "master 127.0.0.1"]


@slow
def test_node_0_exits_with_its_program_and_leaves_a_serving_node_running(harness):
    job = Job(harness, "sh", "-c", 'until test "$NODE_RANK" = 0 -o -e over; do sleep 0.1; done')
    job.start(0)
    assert job.supervising() == 0
    job.start(1)
    assert job.nodes[0].exit_code() == 0
    (harness.project / "over").touch()
    assert (job.nodes[1].exit_code(), job.run.history().state) == (0, "completed")


@slow
def test_a_command_that_a_process_manager_restarts_takes_over_its_node_and_can_save(harness):
    job, gate = Job(harness), harness.gate(7)
    job.start(0)
    job.start(1, before=["sh", "-c", '"$@"; exec "$@"', "sh"])
    job.reach(gate)
    send(job.nodes[1].processes()[1], signal.SIGKILL)
    job.nodes[1].expect("this command takes it over")
    job.nodes[1].signal(signal.SIGTERM)
    job.asked()
    gate.open()
    assert job.nodes[1].exit_code() == 143
    job.start(1)
    assert (job.exit_codes(), job.steps(), job.causes()) == ([0, 0], list(range(20)), [])


@slow
def test_ranks_that_torchrun_ends_when_it_loses_its_rendezvous_are_not_blamed(harness):
    harness.add("snapshot_loop.py")
    with socket.create_server(("127.0.0.1", 0)) as free:
        endpoint = f"--rdzv_endpoint=127.0.0.1:{free.getsockname()[1]}"
    job = Job(
        harness,
        *TRAIN[:3],
        "--rdzv_backend=c10d",
        endpoint,
        "--rdzv_conf=is_host=$RANK",
        "--local_addr=127.0.0.1",
        "train.py",
    )
    gate = job.hold(12)
    job.nodes[1].kill()
    job.wait(job.causes, "a verdict")
    gate.open()
    job.start(1)
    assert (job.exit_codes(), job.causes()) == ([0, 0], ["node-failure"])


@slow
def test_a_replica_that_cannot_be_made_holds_no_node(harness):
    harness.add("snapshot_loop.py")
    harness.variables = CREDENTIALS | {"SSL_CERT_FILE": "/dev/null", "SSL_CERT_DIR": "/none"}
    harness.variables["CIUIC_LABEL_CHECKPOINT_PATH"] = "s3://bucket/team"
    job = Job(harness, *TRAIN, settings=[f"mirror.endpoint=http://127.0.0.1:{free_ports(1)[0]}"])
    job.start()
    assert job.exit_codes() == [0, 0]
    said = job.nodes[job.supervising()].output().splitlines()
    assert any("without a replica" in line and "install ca-certificates" in line for line in said)
    assert job.alerts("install ca-certificates") == 1


@slow
def test_an_unwatched_program_needs_no_known_way_to_resume_and_a_label_is_never_ignored(harness):
    (harness.project / "counter.py").write_text(COUNTER)
    job, gate = Job(harness, sys.executable, "counter.py", count=1), harness.gate(7)
    given = "NODE_RANK=0 CIUIC_LABEL_WATCHDOG="
    job.start(variables=given + "false")
    job.reach(gate)
    job.nodes[0].kill_rank(gate, 0)
    assert job.exit_codes() == [1]
    job.start(variables=given + "false")
    job.nodes[0].wait(lambda: gate.arrivals() == 2, "the restart")
    job.nodes[0].kill_rank(gate, 0)
    assert job.exit_codes() == [1]
    gate.open()
    harness.ciuic(
        "resume", "job", "--set=metadata.labels.ciuic.io/watchdog=true", "--set=checkpoint.resume=self"
    )
    for value, code in (("false", 78), ("true", 0)):
        job.start(variables=given + value)
        assert job.exit_codes() == [code]


@slow
@pytest.mark.timeout(600)
def test_a_handler_of_sigterm_has_no_time_limit_but_the_platforms(harness):
    job = Job(harness)
    (harness.project / "counter.py").write_text(COUNTER.replace("SIGUSR1", "SIGTERM"))
    gate = job.hold(7)
    job.nodes[0].signal(signal.SIGTERM)
    job.asked()
    asked = harness.project / "asked-0"
    job.nodes[0].wait(lambda: time.time() - asked.stat().st_mtime > 130, "the end of SIGUSR1's limit")
    gate.open()
    assert job.nodes[0].exit_code() == 143
    assert [path.read_text() for path in harness.project.glob("saved-*")] == ["7", "7"]


@slow
def test_an_alert_says_that_a_replacement_may_not_continue(harness):
    saving = COUNTER.replace(
        "saved.write_text(str(step))", "import torch; torch.save(step, f'own-{node}.pt')"
    )
    (harness.project / "counter.py").write_text(saving)
    job = Job(harness, sys.executable, "counter.py", settings=["checkpoint.foreign_glob=own-*.pt"])
    gate = job.hold(7)
    job.nodes[1].signal(signal.SIGTERM)
    job.asked()
    gate.open()
    assert job.nodes[1].exit_code() == 143
    job.start(1)
    assert job.exit_codes() == [77, 77]
    assert job.alerts("not continued") == 1
