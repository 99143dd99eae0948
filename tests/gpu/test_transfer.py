"""A snapshot's copies on the simulated device."""

import pytest

pytestmark = pytest.mark.train


@pytest.mark.parametrize("written", [False, True])
def test_each_gpu_is_waited_for_and_its_copy_is_checked(on_device, written):
    def check(torch, dist, written):
        import threading

        from ciuic_hook.shared.snapshots.transfer import Transfer
        from tests.gpu.simulated import memory, streams

        # What is queued on a side stream arrives only when an event of that stream is waited for.
        queued, copy, gate, committed = {}, Transfer._copy, threading.Event(), []
        waited_on = []

        def copying(self, copies):
            if streams.current() is streams.DEFAULT:
                copy(self, copies)
            else:
                assert {source.device.index for _, source in copies} <= {torch.cuda.current_device()}
                queued[streams.current()] = list(copies)

        def synchronize(event):
            gate.wait()
            waited_on.append(torch.cuda.current_device())
            copy(transfer, [item for stream in event.clock for item in queued.pop(stream, [])])

        Transfer._copy, streams.Event.synchronize = copying, synchronize
        *weights, buffer = sources = [
            torch.ones(9999, device=f"cuda:{index}").bfloat16() for index in (0, 1, 1)
        ]
        targets = [torch.zeros(9999).bfloat16() for _ in sources]
        transfer = Transfer(lambda: None)
        for number in range(2):
            gate.clear()
            torch.cuda.set_sync_debug_mode("error")
            transfer.start(
                list(zip(targets, sources, strict=True)),
                [buffer],
                lambda number=number: committed.append(number),
            )
            torch.cuda.set_sync_debug_mode("default")
            assert [len(item) for item in queued.values()] == ([0, 0] if written and number else [1, 1])
            expected = [item.cpu() for item in sources]
            buffer.add_(1)
            weights[1].data[5:6].add_(int(written))
            gate.set()
            transfer.wait()
        assert all(map(torch.equal, targets, expected))
        assert (committed, transfer.blocking) == ([1] if written else [0, 1], written)
        assert transfer.gpu_s > 0
        assert waited_on == [0, 1, 0, 1]
        assert [bool(memory.block_of(item).recorded) for item in sources] == [True, True, False]

    on_device(check, written)
