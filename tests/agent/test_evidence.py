"""What an agent keeps of processes that are stuck: real ones, and torch's dumps in their documented shape."""

import json
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pynvml
import pytest

from ciuic.agent.child import Child
from ciuic.agent.diagnostics import collector as collect
from ciuic.agent.diagnostics import collector_client, devices, flight_recorder, stacks
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.control import Control, Order, OrderKind
from ciuic.formats.protocol.evidence import NCCL, read_evidence
from ciuic.messages import Message
from ciuic.states import ControlPhase, Phase
from ciuic.system.process_tree import read_process
from tests.trials import alive, config_of
from tests.waiting import freeze, wait_for

PAGE = """
import os, sys
from pathlib import Path
os.environ["CIUIC_PAGE"] = sys.argv[1]
sys.path.insert(0, {root!r})
from ciuic.trainer.runtime.debug_dump import offer_evidence
offer_evidence()
"""
WAITING = """
import threading
lock = threading.Lock()
lock.acquire()
def next_batch():
    print("there", flush=True)
    lock.acquire()
next_batch()
"""
SPINNING = """
def spin():
    print("there", flush=True)
    {spin}
spin()
"""
# `pow` of two such numbers works in C for hours and never lets go of the interpreter.
POWER = "pow(3, 10 ** 9)"
ROOT = str(Path(__file__).parents[2])


@pytest.fixture
def stuck(tmp_path):
    """Start a program that says when it is stuck."""
    begun = []

    def start(program: str) -> subprocess.Popen:
        path = tmp_path / "program.py"
        path.write_text(program)
        process = subprocess.Popen(
            [sys.executable, str(path), str(tmp_path / "page")], stdout=subprocess.PIPE
        )
        begun.append(process)
        assert process.stdout.readline() == b"there\n"
        return process

    yield start
    for process in begun:
        process.kill()
        process.wait()
        process.stdout.close()


def look(process, tmp_path, **changes) -> collect.NodeEvidence:
    subject = collect.Subject(
        rank=3, pid=process.pid, page=str(tmp_path / "page"), phase="data", step=7, lines=("last",)
    )
    task = collect.Task(
        directory=str(tmp_path), node="n0", attempt=1, generation=2, why="test", agent=os.getpid(), began=time.monotonic(), seconds=6.0,
        deep=True, gpus=False, workers=(subject,),
    )  # fmt: skip
    index, text = collect.collect(replace(task, **changes))
    assert "rank 3" in text
    return index


def frames(index, thread: int = 0) -> list[str]:
    return [f"{frame.name} {frame.where}" for frame in index.workers[0].threads[thread].frames]


def test_a_deadlock_in_a_lock_shows_its_frame(stuck, tmp_path):
    index = look(stuck(WAITING), tmp_path)
    assert frames(index)[0] == "next_batch program.py:7"
    assert index.workers[0].source == "py-spy"
    assert index.workers[0].flight == Message("agent.recorder_unsupported")
    assert not index.problems


def test_a_stopped_process_shows_its_frame(stuck, tmp_path):
    process = stuck(WAITING)
    freeze(process.pid)
    wait_for(lambda: read_process(process.pid).state == "T", what="the stop")
    index = look(process, tmp_path)
    assert frames(index)[0].startswith("next_batch program.py:")
    assert (index.workers[0].os_state, index.workers[0].flight) == ("T", "the process is stopped")


def test_c_code_that_holds_the_interpreter_shows_its_frame_to_both(stuck, tmp_path, monkeypatch):
    process = stuck(PAGE.format(root=ROOT) + SPINNING.format(spin=POWER))
    assert frames(look(process, tmp_path))[0].startswith("spin program.py:")
    monkeypatch.setattr(stacks, "py_spy", lambda: "")
    index = look(process, tmp_path)
    assert frames(index)[0].startswith("spin program.py:")
    assert (index.workers[0].source, index.workers[0].problem) == ("faulthandler", "py-spy is not installed")
    assert "no answer within" in index.workers[0].flight


def test_without_any_way_in_that_is_said(stuck, tmp_path, monkeypatch):
    monkeypatch.setattr(stacks, "py_spy", lambda: "")
    index = look(stuck(WAITING), tmp_path)
    assert index.workers[0].threads == ()
    assert index.problems == (
        "rank 3: py-spy is not installed; faulthandler: the process has no handler for the signal",
    )


def test_the_main_thread_of_faulthandler_comes_first(stuck, tmp_path, monkeypatch):
    monkeypatch.setattr(stacks, "py_spy", lambda: "")
    index = look(stuck(PAGE.format(root=ROOT) + WAITING), tmp_path)
    assert frames(index)[0].startswith("next_batch program.py:")
    assert any("_serve" in line for line in frames(index, 1))


def test_a_process_that_has_ended_is_said(stuck, tmp_path):
    process = stuck(WAITING)
    process.kill()
    process.wait()
    assert look(process, tmp_path).workers[0].problem == Message("agent.process_exited")


# torch's dumps


def entry(seq: int, name: str = "nccl:all_reduce", **changes) -> dict:
    base = {
        "process_group": ("0", "default_pg"), "collective_seq_id": seq, "p2p_seq_id": 0, "record_id": seq, "pg_id": 0,
        "op_id": seq, "profiling_name": name, "input_sizes": [[3, 4]], "output_sizes": [[3, 4]],
        "input_dtypes": ["Float"], "output_dtypes": ["Float"], "time_created_ns": 1, "timeout_ms": 600_000,
        "state": "completed", "retired": True, "is_p2p": False,
    }  # fmt: skip
    return base | changes


DUMP = {
    "version": "2.10",
    "pg_config": {"0": {"name": "0", "desc": "default_pg", "ranks": "[0, 1]"}},
    "entries": [entry(number) for number in range(1, 20)]
    + [entry(20, state="started", retired=False), entry(1, "nccl:send 0->1", is_p2p=True)],
}


@pytest.mark.parametrize(
    ("dump", "expected"),
    [
        (DUMP, [(19, "all_reduce", "3×4→3×4", True), (20, "all_reduce", "3×4→3×4", False)]),
        # Gloo never writes a state but "scheduled": that it is done shows in `retired` alone.
        ({"entries": [entry(1, "gloo:barrier", state="scheduled", input_sizes=[], output_sizes=[])]}, [(1, "barrier", "→", True)]),
        ({"entries": [entry(1, "gloo:barrier", state="scheduled", retired=False)]}, [(1, "barrier", "3×4→3×4", False)]),
        ({"entries": [], "pg_config": {}}, []),
    ],
)  # fmt: skip
def test_the_newest_entries_of_a_dump_are_kept(dump, expected):
    found = flight_recorder.last_collectives(dump)
    assert [(item.seq, item.name, item.sizes, item.done) for item in found][-2:] == expected
    assert len(found) <= flight_recorder.KEPT


def test_the_members_of_a_group_are_known_where_torch_tells():
    assert flight_recorder.last_collectives(DUMP)[0].ranks == (0, 1)
    assert flight_recorder.last_collectives({"entries": [entry(1)]})[0].ranks == ()


def test_a_call_out_of_turn_is_told_by_the_whole_recording():
    """A step is a reduction, the numbers of the control group, the same again; the last step leaves those out."""
    step = [entry(0, "gloo:all_reduce"), entry(0, "gloo:all_reduce", process_group=("1", "control"))]
    calls = [*step * 20, step[0], step[0]]
    found = flight_recorder.last_collectives(
        {"entries": [{**item, "collective_seq_id": at} for at, item in enumerate(calls)]}
    )
    assert [(item.group, item.out_of_turn) for item in found][flight_recorder.KEPT - 2 :] == [
        ("0:default_pg", False), ("0:default_pg", True), *[("1:control", False)] * flight_recorder.KEPT,
    ]  # fmt: skip


@pytest.mark.parametrize(("last_step", "expected"), [("gradient save loss", False), ("save loss", True)])
def test_a_background_save_does_not_put_a_call_out_of_turn(last_step, expected):
    kinds = {
        "gradient": entry(0, "nccl:reduce_scatter", thread_id="autograd"),
        "loss": entry(0, "nccl:all_reduce", thread_id="main"),
        "save": entry(0, "gloo:broadcast", thread_id="writer", process_group=("2", "checkpoint")),
    }
    names = ("gradient loss " * 20 + last_step).split()
    entries = [{**kinds[name], "collective_seq_id": at} for at, name in enumerate(names)]
    newest = max(flight_recorder.last_collectives({"entries": entries}), key=lambda call: call.seq)
    assert newest.out_of_turn is expected


def test_nccls_own_thread_is_asked_by_its_pipe(tmp_path):
    """As torch's heartbeat monitor does: it waits at a FIFO and writes a pickle."""
    page = tmp_path / "page"
    pipe = Path(f"{page}{NCCL}3.pipe")
    os.mkfifo(pipe)

    def monitor() -> None:
        with pipe.open("rb") as file:
            file.read(1)
        Path(f"{page}{NCCL}3").write_bytes(pickle.dumps(DUMP))

    thread = threading.Thread(target=monitor)
    thread.start()

    def asked():
        try:
            return flight_recorder.ask(page, 3, seconds=5.0)
        except flight_recorder.RecorderError:  # the monitor has not opened its end yet
            return None

    assert wait_for(asked, what="the dump")["version"] == "2.10"
    thread.join()


def test_a_pickle_that_would_run_code_is_not_read(tmp_path):
    class Evil:
        def __reduce__(self):
            return (os.system, ("touch /tmp/never",))

    path = tmp_path / "dump"
    path.write_bytes(pickle.dumps(Evil()))
    assert flight_recorder._read(path) is None


# devices


def test_figures_of_devices_name_what_is_wrong_with_them(gpus):
    """Through the real pynvml: one healthy, one that asks for a reset and knows no ECC, one that fell off the bus."""
    gpus.say(
        {"busy": 100, "used": 5, "remapped": 1, "pending": 1, "slowdown": 0x44, "pid": 7, "process_mib": 3072, "recovery": 0},
        {"ecc": -pynvml.NVML_ERROR_NOT_SUPPORTED, "recovery": 1},
        {"handle": -pynvml.NVML_ERROR_GPU_IS_LOST},
    )  # fmt: skip
    first, second, third = devices.ask(seconds=60)
    assert (first["recovery_action"], second["recovery_action"]) == ("none", "gpu reset")
    assert first["ecc_uncorrected"] == 0
    assert not [name for name in second if name.startswith("ecc")]
    assert first["remapped"] == {"corrected": 0, "uncorrected": 1, "pending": 1, "failed": 0}
    assert first["slowdown"] == ["hw-thermal"]
    assert first["processes"] == [{"pid": 7, "mib": 3072}]
    assert (first["busy_percent"], first["memory_used_mib"], first["uuid"]) == (100, 5120, "GPU-0")
    assert third == {"index": 2, "handle_problem": "GPU is lost"}


def test_a_driver_that_hangs_or_is_not_there_is_said_in_time(gpus, monkeypatch):
    gpus.say({"hangs": 1})
    with pytest.raises(devices.DevicesError, match=r"did not answer within 0\.5 s"):
        devices.ask(seconds=0.5)
    monkeypatch.undo()
    if not Path("/dev/nvidiactl").exists():
        with pytest.raises(devices.DevicesError, match="NVML: NVML Shared Library Not Found"):
            devices.ask(seconds=60)


# the agent


def evidence_of(trial, generation: int = 1, order: str = ""):
    return read_evidence(trial.run.attempt(1).evidence(generation) / order, "0")


@pytest.mark.slow  # tests/end_to_end/test_hangs.py reads the evidence
def test_evidence_is_kept_before_the_workers_are_ended(held):
    trial, gate = held(7, run={"steps": 25}, job={"ranks_per_node": 2})
    freeze(pid := gate.pid(1))
    gate.open()
    wait_for(
        lambda: trial.worker(0).phase is Phase.BACKWARD and trial.worker(0).idle_s > 0.5,
        what="the standstill",
    )
    trial.order(ControlPhase.GO, orders=(Order(id="evidence-g0001", kind=OrderKind.EVIDENCE),))
    trial.in_place(2, trial.members())
    found = evidence_of(trial)
    states = {worker.rank: (worker.os_state, worker.threads[0].frames[0].name) for worker in found.workers}
    assert states[1][0] == "T"
    assert "_receive" in json.dumps([frame.name for frame in found.workers[0].threads[0].frames])
    assert not alive(pid)
    assert found.took_s < collector_client.DEEP_S  # the agent's own deadline
    assert "Standin" in (trial.run.attempt(1).evidence(1) / "0.txt").read_text()
    trial.end()
    assert trial.beat("0").orders_done == ("evidence-g0001",)


@pytest.mark.slow  # tests/supervisor/service/test_fault_matrix.py asks for a dump
def test_a_dump_leaves_the_workers_alone(held):
    trial, gate = held(3, run={"steps": 60}, job={"ranks_per_node": 2})
    pid = trial.at_step(1, 3).pid
    trial.order(ControlPhase.PREPARE, orders=(Order(id="o-1", kind=OrderKind.DUMP),))
    wait_for(lambda: "o-1" in trial.beat("0").orders_done, what="the order in the beat")
    assert [worker.pid for worker in evidence_of(trial, order="o-1").workers][1] == pid
    gate.open()
    trial.end()
    assert {item.code for item in trial.exits().values()} == {0}
    assert trial.losses()


def test_a_crash_shows_what_the_others_did(held):
    trial, gate = held(3, job={"ranks_per_node": 3})
    freeze(gate.pid(2))  # it cannot end by itself, and waits for nobody
    gate.kill(rank=1)
    found = wait_for(lambda: evidence_of(trial), what=f"evidence\n{trial.log()}")
    assert found.why == "a worker failed"
    assert {worker.rank: worker.os_state for worker in found.workers}[2] == "T"
    trial.order(ControlPhase.LEAVE)
    trial.end()


def test_a_collector_that_is_stuck_delays_nothing_for_long(held, monkeypatch):
    """The directory cannot be written: its name is taken by a FIFO-like obstacle, here a file."""
    trial, _ = held(7, run={"steps": 25}, job={"ranks_per_node": 2})
    place = trial.run.attempt(1).evidence(1)
    place.parent.mkdir(parents=True)
    place.write_text("in the way")
    trial.hit(1, 7, signal.SIGSTOP)
    wait_for(lambda: trial.worker(1).idle_s > 0.3, what="the standstill")
    trial.order(ControlPhase.GO, orders=(Order(id="evidence-g0001", kind=OrderKind.EVIDENCE),))
    trial.in_place(2, trial.members())
    trial.end()
    assert trial.losses()


@pytest.fixture
def never_ending(monkeypatch):
    """The collectors that are started from now on, none of which ends by itself."""
    started = []

    def start(_command, _environment, **options):
        started.append(Child(["sleep", "infinity"], **options))
        return started[-1]

    monkeypatch.setattr(collector_client, "Child", start)
    yield started
    for child in started:
        child._process.kill()
        child._process.wait()
        child.end()


def test_a_collector_that_never_ends_holds_the_restart_for_three_seconds(never_ending, tmp_path):
    attempt = RunDir(path=tmp_path).attempt(1)
    collector = collector_client.EvidenceCollector(
        collector_client.Place(attempt=attempt, number=1, node="0", gpus=False, environment={})
    )
    collector._start((), 1, 100.0, Order(id="o-1", kind=OrderKind.EVIDENCE))
    assert (collector.poll(102.9), collector.delays_kill(102.9)) == ((), True)
    assert (collector.poll(103.0), collector.delays_kill(103.0)) == (("o-1",), False)
    assert never_ending[0]._process.wait(60) == -signal.SIGKILL


def test_a_dump_has_longer_but_holds_a_restart_no_longer(never_ending, monkeypatch, tmp_path):
    monkeypatch.setattr(
        collector_client,
        "_subjects",
        lambda _: (collector_client.Subject(rank=0, pid=1, page="", phase="", step=0),),
    )
    attempt = RunDir(path=tmp_path).attempt(1)
    collector = collector_client.EvidenceCollector(
        collector_client.Place(attempt=attempt, number=1, node="0", gpus=False, environment={})
    )
    order = Order(id="stall-0001", kind=OrderKind.DUMP)
    collector.run_commands(
        Control(attempt=1, generation=1, phase=ControlPhase.GO, orders=(order,)), (), 1, 100.0
    )
    assert (collector.poll(105.0), collector.delays_kill(105.0)) == ((), True)
    assert collector.poll(108.0) == ("stall-0001",)


@pytest.mark.parametrize("gpus", [False, True])
def test_a_prompt_restart_waits_for_the_look_at_survivors(never_ending, monkeypatch, tmp_path, gpus):
    survivor = collector_client.Subject(rank=0, pid=1, page="", phase="", step=0)
    monkeypatch.setattr(collector_client, "_subjects", lambda _: (survivor,))
    attempt = RunDir(path=tmp_path).attempt(1)
    collector = collector_client.EvidenceCollector(
        collector_client.Place(attempt=attempt, number=1, node="0", gpus=gpus, environment={})
    )
    collector.crashed(1, 100.0)
    for now in (100.1, 100.4, 100.9):
        collector.collect_after_crash((), 1, now)
        assert collector.delays_kill(now)
    assert len(never_ending) == 1
    assert not collector.delays_kill(101.0), "a collector that is stuck"
    never_ending[0]._process.kill()
    never_ending[0]._process.wait()
    collector.poll(100.95)
    assert not collector.delays_kill(100.95), "a collector that is done"


DUMPS = """
import os, time, ciuic_progress, torch, torch.distributed as dist
from ciuic.trainer.runtime.debug_dump import offer_evidence
offer_evidence()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
for _ in range(100):
    dist.all_reduce(torch.ones(1))
ciuic_progress.page_from_environment().mark(step=1, phase=ciuic_progress.Phase.FORWARD)
while {reads}:
    os.read(os.open("/dev/zero", os.O_RDONLY), 512)
    time.sleep(0.2)
time.sleep(600)
"""


@pytest.mark.parametrize("reads", [False, True])
def test_a_dump_neither_counts_as_work_nor_hides_it(start, reads):
    pytest.importorskip("torch")  # tests/install runs this file in the base installation
    command = [sys.executable, "-c", DUMPS.format(reads=reads)]
    trial = start(config_of(command=command, job={"ranks_per_node": 1}))
    trial.at_step(0, 1)
    wait_for(lambda: trial.worker(0).inactive_s is not None, what="two samples")
    trial.order(ControlPhase.PREPARE, orders=(Order(id="o-1", kind=OrderKind.DUMP),))
    wait_for(lambda: "o-1" in trial.beat("0").orders_done, what="the dump")
    dumped_s = trial.worker(0).idle_s
    worker = wait_for(lambda: (one := trial.worker(0)).idle_s > dumped_s + 3 and one, what="later samples")
    inactive_s = min(worker.inactive_s, worker.quiet_s)
    assert inactive_s == 0 if reads else inactive_s > worker.idle_s - 3, worker
