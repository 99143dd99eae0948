"""An Accelerate loop that takes its place in the data from the name of its checkpoint."""

import time
from pathlib import Path

import torch
from accelerate import Accelerator, DeepSpeedPlugin
from accelerate.state import PartialState
from loop_faults import OPTIONS, RANK, RESUME, STEPS, begins, ends, import_deepspeed, reach, stepped

ACCUMULATION, EPOCH = 2, 16
plugin = None
if "deepspeed" in OPTIONS:
    import_deepspeed()
    PartialState(cpu=True)  # without a GPU, Accelerate would take each rank for a single process
    plugin = DeepSpeedPlugin(zero_stage=2, gradient_accumulation_steps=ACCUMULATION)
accelerator = Accelerator(cpu=not plugin, gradient_accumulation_steps=ACCUMULATION, deepspeed_plugin=plugin)
model = torch.nn.Linear(256, 128)
optimizer = (torch.optim.SGD if "sgd" in OPTIONS else torch.optim.AdamW)(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
data = torch.randn(EPOCH * ACCUMULATION * 4 * accelerator.num_processes, 256)
loader, held_out = (torch.utils.data.DataLoader(rows, batch_size=4) for rows in (data, data[:32]))
model, optimizer, scheduler, loader, held_out = accelerator.prepare(
    model, optimizer, scheduler, loader, held_out
)
step = 0
if RESUME:
    accelerator.load_state(RESUME)
    step = int(RESUME.rpartition("_")[2])
begins(step)


def before_writing(_models, _weights, folder):
    """Rank 0 finishes, so the folder looks complete."""
    while RANK and Path(f"kill-save-{step}").exists() and not Path(folder, "random_states_0.pkl").exists():
        time.sleep(0.01)
    reach(f"save-{step}")


def save():
    if "torch-save" in OPTIONS:
        torch.save(model.state_dict(), "model.pt")
    elif RANK == 0 or "main-only" not in OPTIONS:
        accelerator.save_state(
            "tmp" if "renames" in OPTIONS else "." if "here" in OPTIONS else f"step_{step}"
        )
    if "renames" in OPTIONS:
        Path("tmp").rename(f"step_{step}")
    if RANK == 0 and OPTIONS & {"extra", "beside"}:
        Path(f"step_{step}" if "extra" in OPTIONS else ".", "position.json").write_text(str(step))


accelerator.register_save_state_pre_hook(before_writing)
while step < STEPS:
    for batch in accelerator.skip_first_batches(loader, step % EPOCH * ACCUMULATION):
        if "slow-start" in OPTIONS and not step:
            stepped(0)
        with accelerator.accumulate(model):
            loss = model(batch).square().mean()
            accelerator.backward(loss + (3 - loss.detach()))
            optimizer.step()
            if "evaluates" in OPTIONS and accelerator.sync_gradients:
                list(accelerator.skip_first_batches(held_out, 0))
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step += 1
            stepped(step)
            if step in {5, 10, 15}:
                save()
            if "best" in OPTIONS and step in {3, 10, 12}:
                accelerator.save_state("best")
        if step == STEPS:
            break
ends(model.parameters())
