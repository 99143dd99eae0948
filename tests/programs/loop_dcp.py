"""FSDP2 with torch.distributed.checkpoint. It loads its highest `step-N` folder at every start."""

import copy
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from loop_faults import OPTIONS, RANK, STEPS, begins, ends, reach, stepped
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh

try:
    from torch.distributed.fsdp import fully_shard
except ImportError:
    from torch.distributed._composable.fsdp import fully_shard


class Writer(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        reach(f"save-{Path(self.path).name.removeprefix('step-')}")
        reach(f"save-{Path(self.path).parent.name.removeprefix('step-')}-{Path(self.path).name}")
        return super().write_data(plan, planner)


def state():
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))  # noqa: B905 - Python 3.9


def parts(states, step):
    folder = f"out/step-{step}"
    return (
        {f"{folder}/{key}": {key: states[key]} for key in states} if "parts" in OPTIONS else {folder: states}
    )


if __name__ == "__main__":  # `async_save` may spawn a process
    dist.init_process_group("gloo")
    model = torch.nn.Linear(256, 256)
    if "unsharded" not in OPTIONS:
        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters())
    group = dist.new_group(backend="gloo")
    states, writing = state(), None  # this steps the optimizer, to create its state
    step = max(
        (int(path.name[5:]) for path in Path("out").glob("step-*") if "forgets" not in OPTIONS), default=0
    )
    if step:
        for folder, part in parts(states, step).items():
            dcp.load(part, checkpoint_id=folder)
        set_state_dict(
            model, optimizer, model_state_dict=states["model"], optim_state_dict=states["optimizer"]
        )
    begins(step)
    while step < STEPS:
        seed = 2 * step + RANK * ("unsharded" not in OPTIONS)  # nothing averages unsharded gradients
        for batch in torch.randn(2, 4, 256, generator=torch.Generator().manual_seed(seed)):
            loss = model(batch).square().mean()
            ((loss + (3 - loss.detach())) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if writing and step % 5 == 0:
            writing.result()
        stepped(step)
        for folder, part in parts(state(), step).items() if step in {5, 10, 15} else ():
            if "process" in OPTIONS:
                kind = dcp.state_dict_saver.AsyncCheckpointerType.PROCESS
                writing = dcp.async_save(part, checkpoint_id=folder, async_checkpointer_type=kind)
            elif "async" in OPTIONS:
                part = copy.deepcopy(part) if "old" in OPTIONS else part  # noqa: PLW2901 - torch 2.4 stages only GPU tensors
                writing = dcp.async_save(part, storage_writer=Writer(folder), process_group=group)
            else:
                dcp.save(part, storage_writer=Writer(folder))
        if "exports" in OPTIONS and step in {3, 12}:
            dcp.save({"model": model.state_dict()}, checkpoint_id=f"export/step-{step}")
    ends(item.full_tensor() if hasattr(item, "full_tensor") else item for item in model.parameters())
