"""A DeepSpeed pipeline of two stages. Only the last one computes the loss."""

from pathlib import Path

import torch
from loop_faults import OPTIONS, RANK, RESUME, STEPS, begins, ends, import_deepspeed, stepped

deepspeed = import_deepspeed()


def loss_of(outputs, _labels):
    loss = outputs.square().mean()
    return loss + (3 - loss.detach())


layers = [torch.nn.Linear(160, 160) for _ in range(4)]
model = deepspeed.PipelineModule(layers, num_stages=2, loss_fn=loss_of, partition_method="uniform")
settings = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": 2}
engine, *_ = deepspeed.initialize(
    model=model, optimizer=torch.optim.AdamW(model.parameters()), config=settings
)
if RESUME:
    engine.load_checkpoint(RESUME)
if "link" in OPTIONS and RANK and not RESUME:
    Path("link").symlink_to("out")
begins(engine.global_steps)
while engine.global_steps < STEPS:
    batches = torch.randn(2, 4, 160, generator=torch.Generator().manual_seed(engine.global_steps))
    engine.train_batch(iter([(batch, batch) for batch in batches]))
    stepped(engine.global_steps)
    if engine.global_steps in {5, 10, 15}:
        folder = f"out-{RANK}" if f"split-{engine.global_steps}" in OPTIONS else "out"
        folder = "link" if "link" in OPTIONS and RANK and folder == "out" else folder
        engine.save_checkpoint(folder, client_state={"step": 1} if "client-state" in OPTIONS else {})
ends(model.parameters())
