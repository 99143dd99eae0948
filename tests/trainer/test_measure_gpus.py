"""The comparison of nodes that have several GPUs and RDMA adapters."""

import json
import os
import subprocess
import sys

import pytest

from ciuic.messages import code_of
from ciuic.node.pairing import Pair, judge, judge_report
from ciuic.trainer.measure import packets
from tests.gpu.device import ENVIRONMENT
from tests.ports import free_port

SIZE = 8 << 20


@pytest.fixture
def loss(tmp_path, monkeypatch):
    """The loss that is found when the counters rise from zero to these values."""
    monkeypatch.setattr(packets, "_ROOT", tmp_path)

    def read(hcas, tcp, adapters):
        files = {"proc/net/snmp": f"Tcp: OutSegs RetransSegs\nTcp: {tcp[0]} {tcp[1]}"}
        for name, (sent, lost) in adapters.items():
            files[f"sys/class/infiniband/{name}/ports/1/counters/port_xmit_packets"] = sent
            files[f"sys/class/infiniband/{name}/ports/1/hw_counters/packet_seq_err"] = lost
        for name, value in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{value}\n")
        return packets.read_counters(hcas)

    def measure(hcas, tcp, **adapters):
        before = read(hcas, (0, 0), dict.fromkeys(adapters, (0, 0)))
        return packets.lost_share(before, read(hcas, tcp, adapters), size=SIZE)

    return measure


def test_a_few_repeated_segments_are_no_loss(loss):
    assert loss(None, (150, 1)) == loss(None, (150, 9)) == 0
    assert loss(None, (1000, 50)) == 0.05
    assert loss("", (40, 20)) == 0, "TCP cannot have carried the data"


def test_the_transport_that_carried_the_data_counts(loss):
    assert loss("", (500, 100), mlx5_0=(20_000, 0)) == 0
    assert loss("", (500, 0), mlx5_0=(20_000, 400)) == 0.02
    assert loss("", (1000, 50), mlx5_0=(3, 0)) == 0.05
    assert loss(None, (1000, 0), mlx5_0=(20_000, 400)) == 0


@pytest.mark.parametrize(
    ("hcas", "expected"),
    [("=mlx5_1:1", 0), ("mlx5_1", 0.01), ("^=mlx5_10", 0), ("=mlx5_1:2,mlx5_10:1", 0.02), ("^mlx5", 0)],
)
def test_only_the_adapters_that_nccl_may_use_count(loss, hcas, expected):
    assert loss(hcas, (0, 0), mlx5_1=(20_000, 0), mlx5_10=(20_000, 400)) == expected


@pytest.mark.parametrize(("speed", "bad"), [(1e9, []), (7e8, ["b"])])
def test_a_small_loss_counts_only_if_it_costs_bandwidth(speed, bad):
    pairs = [Pair(first=first, bytes_per_s=speed, lost=1 / 150) for first in (0, 1)]
    pairs += [Pair(first=first, bytes_per_s=1e9) for first in (2, 3)]
    assert list(judge("abcd", pairs, [0.1] * 4).bad) == bad


def test_the_links_between_the_gpus_of_a_node_are_judged():
    def node(number, speed=300e9, *, differs=False):
        seen = [{"pair": [number, (number + 1) % 4], "bytes_per_s": 1e9, "lost": 0, "differs": False}]
        copies = {"bytes_per_s": speed, "differs": differs}
        return {"node": f"n{number}", "product_s": 0.1, "seen": seen, "copies": copies}

    found = judge_report([node(0), node(1, 40e9), node(2, 250e9), node(3, differs=True)])
    assert {name: code_of(why) for name, why in found.bad.items()} == {
        "n1": "pairing.slow_gpu_link",
        "n3": "pairing.wrong_gpu_copy",
    }


# Three nodes with three GPUs each. On the second node the last GPU has a fault; the clock is made up.
NODES = """
import os, sys, time, torch, torch._dynamo, torch.distributed as dist
from ciuic.trainer.measure import node_gpus, pairs
pairs._BYTES = node_gpus._BYTES = 1024
pairs._SIDES["cuda"], pairs._PAUSE_S, pairs._GATHERS, pairs._LOOKS = 8, 0, 1, 2
gather, copy, now = dist.all_gather_into_tensor, torch.Tensor.copy_, [0.0]

def clock():
    now[0] += 0.01
    return now[0]

def faulty(tensor, fault):
    return os.environ["FAULT"] == fault and tensor.device.index == 2 and dist.get_rank() == 1

def all_gather(both, mine, group):
    assert mine.device.index == torch.cuda.current_device()
    gather(both, mine, group=group)
    now[0] += 0.05 * faulty(mine, "rail")

def copy_(target, source, **options):
    if target.dtype != torch.int32:  # the simulated device's own copies
        return copy(target, source, **options)
    now[0] += 0.05 * faulty(target, "link")
    return copy(target, source + 1 if faulty(target, "data") else source, **options)

time.perf_counter, dist.all_gather_into_tensor, torch.Tensor.copy_ = clock, all_gather, copy_
for case in sys.argv[1:]:
    os.environ["FAULT"], os.environ["MASTER_PORT"] = case.split(":")
    children = []
    for rank in range(3):
        if (pid := os.fork()) == 0:
            os.environ["RANK"] = str(rank)
            sys.exit(pairs.main(["nccl", f"n{rank}"]))
        children.append(pid)
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 3
"""
FAULTS = {"rail": "pairing.low_bandwidth", "link": "pairing.slow_gpu_link", "data": "pairing.wrong_gpu_copy"}


@pytest.mark.train
@pytest.mark.slow
def test_a_fault_of_any_gpu_names_its_node(processes):
    place = {"WORLD_SIZE": "3", "LOCAL_RANK": "0", "MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    environment = (
        os.environ | ENVIRONMENT | place | {"CUDA_VISIBLE_DEVICES": "0,1,2", "OPENBLAS_NUM_THREADS": "1"}
    )
    command = [sys.executable, "-P", "-c", NODES, *(f"{fault}:{free_port()}" for fault in FAULTS)]
    nodes = processes.start(command, env=environment, stdout=subprocess.PIPE, text=True)
    lines = [line for line in nodes.communicate(timeout=280)[0].splitlines() if line.startswith("[{")]
    assert nodes.returncode == 0
    found = [
        {node: code_of(why) for node, why in judge_report(json.loads(line)).bad.items()} for line in lines
    ]
    assert found == [{"n1": code} for code in FAULTS.values()]
