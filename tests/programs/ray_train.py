"""Training on Ray, whose workers the program restarts itself. Run it in a cluster that `ray start` has made.

It saves `out/step-N.pt`, and resumes from the newest. Each worker appends its rank, pid and first step to `starts`.
"""

import argparse
import os
import time
from pathlib import Path

import ray

parser = argparse.ArgumentParser()
parser.add_argument("--api", choices=["train", "actor"], default="train")
parser.add_argument("--workers", type=int, default=2)
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--save-steps", type=int, default=10)
parser.add_argument("--step-s", type=float, default=0.1)
parser.add_argument("--until", help="train on until this file exists")
args = parser.parse_args()
HERE = Path.cwd()


def train():
    import torch
    import torch.distributed as dist

    rank = dist.get_rank() if dist.is_initialized() else 0
    torch.manual_seed(0)
    layer = torch.nn.Linear(8, 1)
    optimizer, out, step = torch.optim.AdamW(layer.parameters(), lr=0.01), HERE / "out", 0
    out.mkdir(exist_ok=True)
    if saved := sorted(out.glob("step-*.pt")):
        step, weights, state = torch.load(saved[-1])
        layer.load_state_dict(weights)
        optimizer.load_state_dict(state)
    model = torch.nn.parallel.DistributedDataParallel(layer) if dist.is_initialized() else layer
    with (HERE / "starts").open("a") as file:
        print(rank, os.getpid(), step, file=file)
    goes_on = torch.ones(1)
    while goes_on:
        step += 1
        inputs = torch.randn(32, 8, generator=torch.Generator().manual_seed(step * 100 + rank))
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(args.step_s)
        if rank == 1 and (HERE / "deadlock").exists():
            (HERE / "deadlock").unlink()
            dist.barrier()
        if rank == 0:
            print({"loss": round(loss.item(), 6), "step": step}, flush=True)
            if step % args.save_steps == 0:
                torch.save((step, layer.state_dict(), optimizer.state_dict()), out / "partial")
                (out / "partial").rename(out / f"step-{step:06d}.pt")
        goes_on.fill_(not (HERE / args.until).exists() if args.until else step < args.steps)
        if dist.is_initialized():
            dist.broadcast(goes_on, 0)


@ray.remote(max_restarts=3, max_task_retries=3)
class Worker:
    def run(self):
        train()


(HERE / "driver").write_text(str(os.getpid()))
ray.init(address=os.environ.get("RAY_ADDRESS", "auto"))
if args.api == "actor":
    worker = Worker.remote()
    ray.get(worker.run.remote())
else:
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.torch import TorchTrainer

    TorchTrainer(
        train,
        scaling_config=ScalingConfig(num_workers=args.workers),
        run_config=RunConfig(storage_path=str(HERE / "ray"), failure_config=FailureConfig(max_failures=3)),
    ).fit()
