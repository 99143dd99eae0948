"""A Lightning script with a CSV and a TensorBoard logger. Arguments choose its variants.

DIE: the training and the step at which rank 0 dies, as `0-14`, or `setup` for before the resume.
"""

import os
import signal
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

WANTED = set(sys.argv[1:])


def die(place):
    if os.environ.get("RANK", "0") == "0" and os.environ.get("DIE") == place:
        os.kill(os.getpid(), signal.SIGKILL)


class Regression(lightning.LightningModule):
    def __init__(self, number):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(8, 1)

    def setup(self, stage):
        die("setup")

    def training_step(self, batch, _index):
        die(f"{self.hparams.number}-{self.global_step}")
        loss = self.layer(batch).square().mean()
        self.log("loss", loss)
        self.log("mean", loss, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, _index):
        self.log("validation", self.layer(batch).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01 * (1 + self.hparams.number))


def make_loggers():
    version = "all" if "fixed" in WANTED else None
    return [CSVLogger("out", "rows", version), TensorBoardLogger("out", "board", version)]


shared = make_loggers() if "shared" in WANTED else None
for number in range(2 if "two" in WANTED else 1):
    if "skips" in WANTED and Path(f"done-{number}").exists():
        continue
    lightning.seed_everything(number)
    loaders = [torch.utils.data.DataLoader(torch.randn(12, 8), batch_size=2) for _ in range(2)]
    saver = ModelCheckpoint(
        every_n_train_steps=4 if "by-step" in WANTED else None,
        save_on_train_epoch_end=False if "by-validation" in WANTED else None,
    )
    trainer = lightning.Trainer(
        max_epochs=4,
        logger=shared or make_loggers(),
        log_every_n_steps=1,
        callbacks=[saver, LearningRateMonitor("step")],
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", "1")),
        enable_progress_bar=False,
    )
    trainer.fit(Regression(number), *loaders)
    assert Path(saver.best_model_path).exists()
    assert trainer.global_rank or Path(trainer.logger.log_dir, "checkpoints").samefile(saver.dirpath)
    Path(f"done-{number}").touch()
