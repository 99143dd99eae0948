"""A Lightning script with dropout, shuffling and validation. DIE: the step of rank 0's death."""

import os
import signal
import sys
from pathlib import Path

import lightning
import torch

sys.path.append(str(Path(__file__).parent))
import gate

WANTED = set(sys.argv[1:])
if "mmap" in WANTED:
    from torch.utils.serialization import config as serialization

    serialization.load.mmap = True


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1)
        )

    def on_train_epoch_start(self):
        self.scale = 1 + self.current_epoch

    def training_step(self, batch, index):
        gate.reach(self.global_step)
        if self.global_rank == 0 and os.environ.get("DIE") == str(self.global_step):
            os.kill(os.getpid(), signal.SIGKILL)
        loss = self.layers(batch).square().mean() * self.scale
        self.record(f"loss {self.global_step} {index} {loss.item()!r}")
        return loss

    def validation_step(self, _batch, _index):
        if os.environ.get("DIE") == f"evaluate-{self.global_step}":
            os.kill(os.getpid(), signal.SIGKILL)
        self.record(f"evaluate {self.global_step}")
        if "validating" in WANTED and not self.trainer.sanity_checking:
            self.scale *= 1 + torch.rand(()).item()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    def record(self, text):
        if self.global_rank == 0 and not self.trainer.sanity_checking:
            with Path("events").open("a") as file:
                print(text, file=file)


class Exporting(Regression):
    def on_save_checkpoint(self, _checkpoint):
        torch.save(self.layers.state_dict(), f"export-{self.global_step}.pt")


if __name__ == "__main__":
    lightning.seed_everything(0)
    ranks = 2 if "ddp" in WANTED else 1
    data = torch.randn(64 * ranks, 8)
    workers = {"num_workers": 2, "persistent_workers": True} if "workers" in WANTED else {}
    every = 2 if "validating" in WANTED else None  # steps between saves, each followed by a validation
    lightning.Trainer(
        accelerator="cpu",
        strategy="ddp" if ranks > 1 else "auto",
        devices=ranks,
        max_steps=24,
        accumulate_grad_batches=2,
        logger=False,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=every)],
        val_check_interval=every and 2 * every,
        enable_progress_bar="bar" in WANTED,
    ).fit(
        Exporting() if "exporting" in WANTED else Regression(),
        torch.utils.data.DataLoader(data, batch_size=4, shuffle=True, **workers),
        torch.utils.data.DataLoader(data[:2], batch_size=2),
    )
