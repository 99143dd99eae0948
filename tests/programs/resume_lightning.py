"""A Lightning script that never resumes. Arguments: the package and the strategy. DIE: the step of its death."""

import importlib
import os
import signal
import sys

import torch

pl = importlib.import_module(sys.argv[1])


class Regression(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(256, 128)

    def on_train_start(self):
        os.write(1, f"rank {self.global_rank} begins at {self.global_step}\n".encode())

    def training_step(self, batch, _index):
        if os.environ.get("DIE") == str(self.global_step):
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


if __name__ == "__main__":
    torch.manual_seed(0)
    pl.Trainer(
        accelerator="cpu",
        strategy=sys.argv[2],
        devices=1 if sys.argv[2] == "auto" else 2,
        max_steps=30,
        logger=pl.loggers.CSVLogger("."),
        callbacks=[pl.callbacks.ModelCheckpoint(every_n_train_steps=5, save_last=True)],
        enable_progress_bar=False,
    ).fit(Regression(), torch.utils.data.DataLoader(torch.randn(512, 256), batch_size=4))
