"""The real trainer resumes from real snapshot servers, one rank a node, and trains on bit for bit."""

import json

import pytest

from ciuic.formats.checkpoints import manifest
from ciuic.formats.snapshots.records import DISK_ONLY_VARIABLE, FLUSHED, SOCKET_VARIABLE
from tests.snapshots import Servers
from tests.trainer.conftest import checks
from tests.waiting import wait_for

pytestmark = pytest.mark.train
slow = pytest.mark.slow

PRELUDE = """
import gc, os, signal, threading, torch
from ciuic.trainer.checkpointing.memory.snapshots import EngineSnapshots
from ciuic_hook.shared.snapshots.transfer import Transfer
from ciuic.trainer.loop import TrainingLoop
rank = int(os.environ["RANK"])
os.environ[{variable!r}] = {sockets!r}[rank]
train = TrainingLoop.train
def training(self, progress):
    gc.collect()
    assert "memfd:ciuic-snapshot" not in open("/proc/self/maps").read(), "the loaded snapshot is still mapped"
    return train(self, progress)
TrainingLoop.train = training
def die():
    os.kill(os.getpid(), signal.SIGKILL)
"""
# The last rank dies with half of this step's tensors copied.
IN_SNAPSHOT = """
take = EngineSnapshots.take
def taking(self, manifest, *more, **named):
    if manifest.step == {step} and rank == int(os.environ["WORLD_SIZE"]) - 1:
        copy = Transfer._copy
        Transfer._copy = lambda self, copies: (copy(self, copies[::2]), die())
    take(self, manifest, *more, **named)
EngineSnapshots.take = taking
"""
# All die in the step after this one, when its snapshot is complete and replicated.
AFTER = """
snapshot = TrainingLoop.snapshot
def taking(self, progress, **named):
    if progress.step > {step}:
        self.ranks.sums(0)
        die()
    snapshot(self, progress, **named)
TrainingLoop.snapshot = taking
"""
# A real device may finish the side stream's copies at any time before it is waited for: here at the very end.
LATE_COPIES = """
from tests.gpu.simulated import streams
copy, wait, synchronize = Transfer._copy, Transfer.wait, streams.Event.synchronize
late, waited_for = [], threading.Semaphore(0)
def copying(self, copies):
    if streams.current() is streams.DEFAULT:
        copy(self, copies)
    else:
        late[:] = copies
def waiting(self):
    if self._job is not None:
        assert late and all(source.is_cuda for _, source in late)
        copy(self, late)
        late.clear()
        waited_for.release()
    wait(self)
def synchronizing(self):
    if threading.current_thread().name == "snapshot":
        waited_for.acquire()
    synchronize(self)
Transfer._copy, Transfer.wait, streams.Event.synchronize = copying, waiting, synchronizing
"""
# Each snapshot's files equal those of DeepSpeed's unchanged save, also when a module replaces its buffers.
COMPARED = """
from ciuic.trainer.checkpointing.memory.snapshots import _Collector
from ciuic_hook.shared.snapshots.capture import replaced
from tests.trainer.checkpointing.memory.test_image import same
engine_files = EngineSnapshots._engine_files
def uncached(owner):
    return {name: each.__wrapped__ for name, each in vars(owner).items() if hasattr(each, "cache_info")}
def compared(self, name):
    engine, zero, stock = self._engine, self._engine.optimizer, _Collector()
    for module in engine.module.modules():
        for key, buffer in module.named_buffers(recurse=False):
            setattr(module, key, buffer.clone())
    with replaced(zero, _partition_all_parameters=None):
        files = engine_files(self, name)
    with replaced(engine, checkpoint_engine=stock, **uncached(engine)), replaced(zero, **uncached(zero)):
        engine.save_checkpoint("memory", tag=name, save_latest=False)
    assert len(files) == 2 and same(files, stock.files)
    ours, theirs = (next(iter(each.values()))["module"] for each in (files, stock.files))
    assert ours._metadata == theirs._metadata
    return files
EngineSnapshots._engine_files = compared
"""
# The second snapshot after a restore is written into the files that were restored.
REUSED = """
from ciuic_hook.shared.snapshots.client import Client
TrainingLoop.train = train
gc.disable()
restored, begun, ask = set(), [], Client._ask
def asking(self, operation, **fields):
    reply, descriptors = ask(self, operation, **fields)
    inodes = {os.fstat(each).st_ino for each in descriptors}
    if operation == "open":
        restored.update(inodes)
    elif operation == "begin":
        begun.append(inodes)
        if len(begun) == 2 and not (restored and restored <= inodes):
            print("not reused:", restored, inodes, flush=True)
            os._exit(1)
    return reply, descriptors
Client._ask = asking
"""
BF16, FP32 = {"dtype": "bf16"}, {"dtype": "fp32"}


def made(bench, name="run", *, checkpoint=None, **sections):
    """With the router's bias updated, so that buffers matter."""
    model = {"router_bias_speed": 0.001}
    every = {"interval_steps": 3, "memory_interval_steps": 1, **(checkpoint or {})}
    return bench(name, checkpoint=every, model=model, **{"run": {"steps": 9}, **sections})


def generation(run, servers, members, fault="", **variables):
    """Run one on these nodes; returns its resume record."""
    run.world_size = len(members)
    servers.generation(run.generations + 1, members)
    sockets = [servers.environment(node)[SOCKET_VARIABLE] for node in members]
    before = PRELUDE.format(variable=SOCKET_VARIABLE, sockets=sockets) + fault
    started = run.start(CIUIC_TEST_BEFORE=before, **variables)
    codes = started.codes()
    assert (-9 in codes) if "die()" in fault else not any(codes), started.text()
    assert "no snapshots" not in started.text()
    assert "training now waits" not in started.text()
    assert ("copied beside" in started.text()) == ("as_large" in fault)
    return json.loads(run.run.attempt(1).resume(run.generations).read_text())


def where(record):
    return record["tier"], record["step"]


def final_state(run):
    """Checksums of the last checkpoint's tensors."""
    from ciuic.trainer.checkpointing.host_copy import _tensors
    from ciuic.trainer.runtime.safe_load import safe_load

    paths = sorted(manifest.directories(run.run)[0].glob("*_states.pt"))
    return {path.name: [each.double().sum().item() for each in _tensors(safe_load(path))] for path in paths}


def assert_undisturbed(run, calm):
    expected = dict(enumerate(calm.losses(), start=1))
    assert run.losses() == list(expected.values())
    for number in range(1, run.generations + 1):
        assert all(line["loss"] == expected[line["step"]] for line in run.steps(number))
        assert [check.verified for check in checks(run.run, number)] == [True] * (number > 1)
    assert final_state(run) == final_state(calm)


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({"deepspeed": {"zero_stage": 2}, "precision": FP32}, id="zero2"),
        pytest.param({"deepspeed": {"zero_stage": 0}, "precision": FP32}, id="zero0", marks=slow),
        pytest.param({"deepspeed": {"zero_stage": 1}}, id="zero1", marks=slow),
        pytest.param({"deepspeed": {"zero_stage": 3}, "precision": BF16}, id="zero3", marks=slow),
        pytest.param({"deepspeed": {"zero_stage": 2, "expert_parallel": 2}}, id="experts", marks=slow),
        pytest.param({"deepspeed": {"zero_stage": 2, "offload_optimizer": True}}, id="offload", marks=slow),
        pytest.param({"deepspeed": {"zero_stage": 1}, "optimizer": {"name": "muon"}}, id="muon", marks=slow),
    ],
)
def test_a_kill_in_mid_snapshot_a_lost_node_and_a_flush(bench, sections):
    calm, run = made(bench, "calm", **sections), made(bench, **sections)
    calm.train()
    with Servers(run.run, 3) as servers:
        assert where(generation(run, servers, ["0", "1"], IN_SNAPSHOT.format(step=5))) == ("", 0)
        for shard in run.run.checkpoints.glob("*/*.pt"):  # nothing may be read from there
            shard.write_bytes(b"")
        assert where(generation(run, servers, ["0", "1"], AFTER.format(step=5))) == ("memory", 4)
        servers.kill("0")
        assert where(generation(run, servers, ["1", "2"], AFTER.format(step=7))) == ("peer", 5)
        servers.kill("2")
        servers.flush()
    flushed = manifest.examine(manifest.directories(run.run)[0], deep=True)
    assert (flushed.reason, flushed.step, flushed.manifest.facts[FLUSHED]) == ("", 7, True)
    run.train()
    assert [line["step"] for line in run.steps(4)] == [8, 9]
    assert_undisturbed(run, calm)


@pytest.mark.parametrize(
    ("stage", "dtype"),
    [(3, "bf16"), pytest.param(1, "bf16", marks=slow), pytest.param(2, "fp16", marks=slow)],
)
def test_on_a_gpu_the_copy_runs_beside_the_next_passes(gpu_bench, stage, dtype):
    sections = {"deepspeed": {"zero_stage": stage}, "precision": {"dtype": dtype}, "run": {"steps": 4}}
    sections |= {"batch": {"global_batch_size": 4}, "data": {"evaluate_interval_steps": 0}}
    calm, run = made(gpu_bench, "calm", **sections), made(gpu_bench, **sections)
    calm.train()
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], LATE_COPIES + AFTER.format(step=2))
        assert where(generation(run, servers, ["0", "1"])) == ("memory", 2)
    assert_undisturbed(run, calm)
    assert not run.trace().count("hazard")


@pytest.mark.parametrize(
    "more",
    [
        {},
        pytest.param({"expert_parallel": 2}, marks=slow),
        pytest.param({"offload_optimizer": True}, marks=slow),
    ],
)
def test_zero3_snapshots_equal_deepspeeds_save_and_reuse_restored_buffers(bench, more):
    sections = {"deepspeed": {"zero_stage": 3, **more}, "precision": FP32, "run": {"steps": 5}}
    sections |= {"batch": {"global_batch_size": 4}, "data": {"evaluate_interval_steps": 0}}
    calm, run = made(bench, "calm", **sections), made(bench, **sections)
    calm.train()
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], COMPARED + AFTER.format(step=2))
        assert where(generation(run, servers, ["0", "1"], REUSED)) == ("memory", 2)
    assert_undisturbed(run, calm)


@slow
def test_damage_falls_back_to_the_replica_and_then_to_disk_with_the_reason(bench):
    calm, run = made(bench, "calm"), made(bench)
    calm.train()
    nodes = ["0", "1"]
    with Servers(run.run, 2) as servers:
        generation(run, servers, nodes, AFTER.format(step=4))
        servers.damage("1", "rank-00001.pt")
        assert where(generation(run, servers, nodes, AFTER.format(step=7))) == ("peer", 4)
        for node in nodes:
            servers.damage(node, "rank-00001.pt")
        record = generation(run, servers, nodes)
    assert record["tier"] == "disk"
    assert record["fallback_code"]
    assert_undisturbed(run, calm)


@slow
@pytest.mark.parametrize("variables", [{"CIUIC_MAX_STEP": "5"}, {DISK_ONLY_VARIABLE: "1"}])
def test_a_rollback_uses_no_snapshot_and_none_from_before_it_counts_again(bench, variables):
    run = made(bench, checkpoint={"background": False})
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], AFTER.format(step=5))
        assert where(generation(run, servers, ["0", "1"], AFTER.format(step=3), **variables)) == ("disk", 3)
        assert where(generation(run, servers, ["0", "1"])) == ("disk", 3)


@slow
@pytest.mark.parametrize("stage", [1, 3])
def test_fewer_ranks_reshard_from_memory_as_from_disk(bench, stage):
    sections = {"deepspeed": {"zero_stage": stage}, "checkpoint": {"background": False}}
    runs = {"memory": made(bench, "memory", **sections), "disk": made(bench, "disk", **sections)}
    for name, run in runs.items():
        with Servers(run.run, 2) as servers:
            generation(run, servers, ["0", "1"], AFTER.format(step=3))
            servers.kill("0")
            record = generation(run, servers, ["1"], **{DISK_ONLY_VARIABLE: "1" * (name == "disk")})
        assert where(record) == ("peer" if name == "memory" else "disk", 3)
        assert [(it.lost, it.unchecked) for it in checks(run.run, 2)] == [((), ("random state",))]
    assert runs["memory"].losses() == runs["disk"].losses()


def test_an_interrupted_checkpoint_is_made_up_for_and_the_last_step_is_always_saved(bench):
    in_save = """
save = TrainingLoop.save
TrainingLoop.save = lambda self, progress, *more, **named: (
    die() if progress.step == {step} else save(self, progress, *more, **named)
)
"""
    run = made(bench, world_size=1, run={"steps": 5}, checkpoint={"background": False})
    with Servers(run.run) as servers:
        generation(run, servers, ["0"], in_save.format(step=3))
        assert where(generation(run, servers, ["0"], in_save.format(step=5))) == ("memory", 3)
        assert where(generation(run, servers, ["0"])) == ("memory", 4)
    assert [path.name for path in manifest.directories(run.run)] == [
        "step-000000005-a0001-g0003",
        "step-000000004-a0001-g0002",
    ]


@slow
def test_weights_that_are_not_finite_on_one_rank_never_count(bench):
    breaking = """
import ciuic.trainer.loop
finite, calls = ciuic.trainer.loop.weights_are_finite, []
def checking(engine):
    calls.append(1)
    return finite(engine) and not (rank == 1 and len(calls) == 2)
ciuic.trainer.loop.weights_are_finite = checking
ciuic.trainer.step.refuse_broken_weights = lambda ranks, watch, unsound: unsound and die()
"""
    run = made(bench)
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], breaking)
        assert where(generation(run, servers, ["0", "1"])) == ("memory", 1)


@slow
def test_training_goes_on_when_snapshots_do_not_fit(bench):
    run = made(bench, world_size=1)
    with Servers(run.run, limit_bytes=1000) as servers:
        servers.generation(1)
        text = run.train(**servers.environment("0")).text()
    assert text.count("no snapshots for now") == 1
    assert "memory_limit_gb" in text
    assert len(run.losses()) == 9


@pytest.mark.parametrize(
    "deepspeed", [{"zero_stage": 2, "offload_optimizer": True}, pytest.param({"zero_stage": 3}, marks=slow)]
)
def test_host_memory_is_copied_beside_the_next_passes(bench, deepspeed):
    sections = {"deepspeed": deepspeed, "run": {"steps": 6}}
    calm, run = made(bench, "calm", **sections), made(bench, **sections)
    calm.train()
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], "import tests.programs.as_large" + AFTER.format(step=2))
        assert where(generation(run, servers, ["0", "1"])) == ("memory", 2)
    assert_undisturbed(run, calm)


# In the middle of DeepSpeed's save for the second snapshot.
FAILS_ON_ONE_RANK = """
from ciuic.trainer.checkpointing.memory.snapshots import _Collector
save = _Collector.save
def saving(self, state_dict, path):
    if rank == 1 and "step-000000002" in path:
        raise torch.OutOfMemoryError("injected")
    save(self, state_dict, path)
_Collector.save = saving
"""


@slow
@pytest.mark.parametrize("stage", [2, 3])
def test_an_error_in_one_ranks_snapshot_leaves_the_training_as_it_is(bench, stage):
    calm, run = (made(bench, name, deepspeed={"zero_stage": stage}) for name in ("calm", "run"))
    calm.train()
    with Servers(run.run, 2) as servers:
        generation(run, servers, ["0", "1"], FAILS_ON_ONE_RANK)
        assert "injected" in wait_for(lambda: servers.report("1").reason)
    assert_undisturbed(run, calm)


NO_CLONES = """
from ciuic.trainer.checkpointing.host_copy import _tensors
engine_files = EngineSnapshots._engine_files
def compared(self, name):
    files = engine_files(self, name)
    place = lambda tensor: tensor.untyped_storage().data_ptr()
    experts = {place(item) for file in files if "_expert_" in file for item in _tensors(files[file])}
    print("experts in place:", bool(experts) and experts <= set(map(place, self._engine.parameters())))
    return files
EngineSnapshots._engine_files = compared
"""


@slow
def test_a_snapshot_holds_no_clones_of_the_experts(bench):
    run = made(bench, deepspeed={"zero_stage": 2, "expert_parallel": 2}, run={"steps": 3})
    with Servers(run.run, 2) as servers:
        sockets = [servers.environment(node)[SOCKET_VARIABLE] for node in "01"]
        servers.generation(1, ["0", "1"])
        text = run.train(
            CIUIC_TEST_BEFORE=PRELUDE.format(variable=SOCKET_VARIABLE, sockets=sockets) + NO_CLONES
        ).text()
    assert text.count("experts in place: True") == text.count("experts in place:") > 0
