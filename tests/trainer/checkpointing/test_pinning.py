"""Host memory that cannot be pinned makes saves slower and nothing else."""

import threading
from types import SimpleNamespace

import pytest
import torch

from ciuic.trainer.checkpointing.host_copy import HostCopies
from ciuic_hook.shared.snapshots import arena


@pytest.mark.parametrize("failing", ["cudaHostRegister", "cudaHostUnregister"])
def test_a_failed_call_leaves_no_error_for_the_training_thread(monkeypatch, caplog, failing):
    """Like CUDA's runtime, the stand-in keeps the current device and the last error for each thread."""
    thread, calls = threading.local(), []

    def function(name):
        def call(*_):
            calls.append((name, getattr(thread, "device", 0)))
            if name == failing:
                thread.error = 2
            return 2 if name == failing else 0

        return call

    runtime = SimpleNamespace(**{name: function(name) for name in ("cudaHostRegister", "cudaHostUnregister")})
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: setattr(thread, "device", device.index))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: SimpleNamespace(synchronize=lambda: None))
    thread.device, thread.error = 3, 0
    copies = HostCopies(torch.device("cuda", 3))
    for count in (10, 100_000):  # the second state needs more memory, so the first is released
        state = torch.arange(count)
        assert torch.equal(copies.take("file", state, lambda: None), state)
    assert thread.error == 0
    assert (failing, 3) in calls
    assert {device for _, device in calls} == {3}
    assert ("could not be pinned" in caplog.text) == (failing == "cudaHostRegister")


@pytest.mark.parametrize("refused", [None, 2])
def test_memory_is_pinned_in_pieces_and_no_copy_crosses_two(monkeypatch, refused):
    pinned, copied, copy = {}, [], torch.Tensor.copy_

    def register(address, size, _flags):
        if len(pinned) == refused:
            return 2
        pinned[address] = size
        return 0

    def copying(target, source, **options):
        copied.append((target.data_ptr(), target.data_ptr() + target.nbytes))
        return copy(target, source, **options)

    assert arena.PIECE <= 1 << 30
    monkeypatch.setattr(arena, "PIECE", 1 << 16)
    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=pinned.pop)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: SimpleNamespace(synchronize=lambda: None))
    monkeypatch.setattr(torch.Tensor, "copy_", copying)
    state = [
        torch.rand(7),
        torch.rand(300, 200).t(),
        torch.rand(50_001).bfloat16(),
        torch.rand(9999).cdouble().conj(),
    ]
    copies = HostCopies(torch.device("cuda", 0))
    assert all(map(torch.equal, copies.take("file", state, lambda: None), state))
    assert max(pinned.values()) <= 1 << 16
    assert len(pinned) == 2 if refused else sum(pinned.values()) >= sum(item.nbytes for item in state)
    borders = [border for address, size in pinned.items() for border in (address, address + size)]
    assert not any(start < border < end for start, end in copied for border in borders)
    copies._arenas["file"].release()
    assert not pinned
