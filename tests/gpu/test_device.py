"""The simulated device refuses what CUDA refuses. Each check runs in a rank forked on it."""

import pytest

from tests.gpu.device import MIXED, TRACE, Trace
from tests.gpu.simulated.trace import record

pytestmark = pytest.mark.train


def test_mixed_devices_are_refused(on_device):
    def check(torch, dist):
        host, device = torch.ones(4), torch.ones(4, device="cuda")
        layer = torch.nn.BatchNorm1d(4)
        for parameter in layer.parameters():  # the buffers stay behind
            parameter.data = parameter.data.cuda()
        weight = device.clone().requires_grad_()
        weight.register_hook(lambda gradient: gradient * host)
        for mistake in (
            lambda: host + device,
            lambda: (device * 2)[1:] + host[1:].exp(),
            lambda: torch.cat([device, host]),
            lambda: host[device.long()],
            lambda: torch.zeros(()).add_(device.sum()),
            lambda: device + torch.ones(4, device="cuda:1"),
            lambda: layer(torch.ones(2, 4, device="cuda")),
            lambda: (weight * 2).sum().backward(),
        ):
            with pytest.raises(RuntimeError, match=MIXED):
                mistake()
        with pytest.raises(TypeError, match="numpy"):
            device.numpy()
        assert (device * torch.tensor(2.0))[host.long()].is_cuda
        leaf = torch.ones(4, requires_grad=True)
        (leaf.cuda() * device).sum().backward()
        assert leaf.grad.device.type == "cpu"

    on_device(check)


def test_nccl_refuses_host_tensors_and_collectives_are_counted(on_device):
    def check(torch, dist):
        dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
        for group in (None, dist.new_group()):
            with pytest.raises(RuntimeError, match="host tensor in NCCL"):
                dist.all_reduce(torch.ones(2), group=group)
            dist.all_reduce(torch.ones(2, device="cuda"), group=group)
        dist.all_reduce(torch.ones(2), group=dist.new_group(backend="gloo"))

    assert [event["kind"] for event in on_device(check).events] == ["nccl", "nccl", "gloo"]


def test_host_syncs_are_counted(on_device):
    def check(torch, dist):
        device = torch.ones(4).pin_memory().to("cuda", non_blocking=True)
        torch.where(device > 0, device, 0).sum()
        device.sum().item(), device.tolist(), device.cpu(), device[device > 0], torch.ones(1).cuda()

    names = [event["name"] for event in on_device(check).select("sync")]
    assert names == ["_local_scalar_dense", "tolist", "copy to the host", "index", "copy to the device"]


@pytest.mark.parametrize(("protection", "hazards"), [("", 1), ("record", 0), ("wait", 0)])
def test_memory_reused_under_another_stream_is_a_hazard(on_device, protection, hazards):
    def check(torch, dist, protection):
        side, gradient = torch.cuda.Stream(), torch.ones(4, device="cuda")
        with torch.cuda.stream(side):
            gradient.div_(2)
        if protection == "record":
            gradient.record_stream(side)
        del gradient
        if protection == "wait":
            torch.cuda.current_stream().wait_stream(side)
        torch.ones(4, device="cuda")

    assert len(on_device(check, protection).select("hazard")) == hazards


def test_live_bytes_threads_and_forks(on_device):
    def check(torch, dist):
        import os
        from concurrent.futures import ThreadPoolExecutor

        torch.cuda.set_device(1)
        view = torch.ones(1000, device="cuda").exp()[:1]
        assert (torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()) == (4000, 8000)
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(torch.cuda.current_device).result() == 0
            assert MIXED in str(pool.submit(view.add, torch.ones(1)).exception())
        if not (child := os.fork()):
            with pytest.raises(RuntimeError, match="forked"):
                torch.ones(1, device="cuda")
            os._exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7

    on_device(check)


def test_the_trace_is_in_order_of_time_whatever_the_pids(tmp_path, monkeypatch):
    monkeypatch.setenv(TRACE, str(tmp_path))
    pids = [9999, 10000, 32767, 301, 9999]  # they gain a digit, wrap around and are reused
    for number, pid in enumerate(pids):
        with monkeypatch.context() as patch:
            patch.setattr("os.getpid", lambda pid=pid: pid)
            record("nccl", number)
    assert [event["name"] for event in Trace(tmp_path).select("nccl")] == list(range(len(pids)))
