"""Phases are timed with CUDA events that are read later. `make test-gpu` runs this on the real device."""

import json
import sys

import pytest

from tests.gpu.device import DEVICE, TRACE, Trace
from tests.harness.harness import TORCHRUN

pytestmark = [pytest.mark.train, pytest.mark.timeout(900)]

# The device reports an event only two steps after it was recorded, and refuses its time until then.
LATE_EVENTS = """
import torch, transformers
from torch.utils.data import DataLoader

step, Event = 0, torch.cuda.Event

class LateEvent(Event):
    def record(self, *stream):
        self.due = step + 2
        super().record(*stream)

    def query(self):
        return step >= self.due and super().query()

    def elapsed_time(self, end):
        assert end.query()
        return super().elapsed_time(end)

    def synchronize(self):
        raise SystemExit("an event was waited for")

torch.cuda.Event = lambda enable_timing=False: (LateEvent if enable_timing else Event)(enable_timing=enable_timing)
torch.cuda.get_device_name = lambda _: "NVIDIA A100-SXM4-80GB"
config = transformers.LlamaConfig(
    vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2
)
model = transformers.LlamaForCausalLM(config).cuda()
model.lm_head.requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step, tokens in enumerate(DataLoader(torch.ones(48, 8, dtype=torch.long), 4)):
    model(input_ids=tokens.cuda(), labels=tokens.cuda()).loss.backward()
    optimizer.step()
"""


def speed_of(harness, *command, gpus):
    harness.variables |= DEVICE.environment
    settings = [
        f"job.gpus_per_node={gpus}",
        f"node.preflight={json.dumps(not DEVICE.simulated)}",
        f"job.environment.{TRACE}={json.dumps(str(harness.folder))}",
    ]
    run = harness.run(sys.executable, *command, settings=settings)
    harness.supervise()
    run.wait_for_end()
    assert " is off" not in run.log()
    sites = [site for _, site in Trace(harness.folder).count("sync")]
    assert not [site for site in sites if any(name in site for name in ("stopwatch", "phases", "flops"))]
    return run.status()["speed"]


def test_events_are_read_only_once_the_device_has_them_and_give_the_mfu(harness):
    (harness.project / "train.py").write_text(LATE_EVENTS)
    speed = speed_of(harness, "train.py", gpus=1)
    assert all(speed["ranks"][0]["phases"][name] > 0 for name in ("data", "forward", "backward", "optimizer"))
    flops = 6 * (4 * 16 * 16 + 3 * 16 * 32 + 3 * 16) + 4 * 16 * 64
    assert speed["tokens_per_s"] == pytest.approx(32 / speed["step_s"])
    assert speed["mfu"] == pytest.approx(flops * speed["tokens_per_s"] / 312e12, rel=1e-3)


@pytest.mark.slow
@pytest.mark.skipif(DEVICE.count < 2, reason="needs two GPUs")
@pytest.mark.parametrize(("fault", "limited_by"), [("device=6@1", "compute"), ("data=0.4@1", "data")])
def test_a_slow_rank_is_named_on_nccl(harness, fault, limited_by):
    harness.add("slow_loop.py")
    speed = speed_of(harness, *TORCHRUN, "train.py", "plain", "cuda=1", "steps=24", fault, gpus=2)
    assert (speed["limited_by"], speed["slow_ranks"]) == (limited_by, [1]), speed
