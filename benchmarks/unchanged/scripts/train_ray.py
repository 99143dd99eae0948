"""Ray Train in a running cluster. Ray restarts failed workers, which resume from the newest `out/step-N.pt`."""

from pathlib import Path

import ray
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer

OUT = Path("out").absolute()


def train():
    import torch

    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if step := max((int(path.stem.removeprefix("step-")) for path in OUT.glob("step-*.pt")), default=0):
        weights, state = torch.load(OUT / f"step-{step}.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)

    def batch_loss():
        inputs = torch.randn(32, 8)
        return (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()

    while step < 100_000:
        optimizer.zero_grad()
        batch_loss().backward()
        optimizer.step()
        step += 1
        if step % 15 == 0:
            model.eval()
            with torch.no_grad():
                batch_loss()
            model.train()
        if step % 10 == 0 and torch.distributed.get_rank() == 0:
            torch.save((model.state_dict(), optimizer.state_dict()), OUT / "partial")
            (OUT / "partial").rename(OUT / f"step-{step}.pt")


OUT.mkdir(exist_ok=True)
ray.init()
settings = RunConfig(storage_path=str(OUT.with_name("ray")), failure_config=FailureConfig(max_failures=3))
TorchTrainer(train, scaling_config=ScalingConfig(num_workers=2), run_config=settings).fit()
