"""Lightning programs of different shapes; see shapes_trainer.py. An epoch has four steps."""

import json
import sys
from pathlib import Path
from unittest import mock

import gate
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger


class Regression(lightning.LightningModule):
    def __init__(self, name="step", outside=()):
        super().__init__()
        torch.manual_seed(1)
        self.name, self.outside, self.layer = name, list(outside), torch.nn.Linear(6, 1)

    def training_step(self, batch):
        gate.reach(self.global_step, self.name)
        loss = (self.layer(batch) - sum(self.outside)).square().mean()
        self.log_dict({"loss": loss, "age": float(self.current_epoch)})
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam([*self.parameters(), *self.outside], lr=0.02)


def fit(module, *callbacks):
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        logger=CSVLogger(module.name),
        callbacks=list(callbacks),
        enable_progress_bar=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(16, 6), batch_size=4))
    return [module.layer.weight.tolist(), trainer.callback_metrics["loss"].item()]


def shrinking():
    class Shrinking(Regression):
        def on_save_checkpoint(self, _checkpoint):
            self.layer.weight.data /= 2

    return fit(Shrinking("first"))


def counted_saves():
    with mock.patch("torch.save", wraps=torch.save) as save:
        return [fit(Regression("counted")), save.call_count]


def outside():
    return fit(Regression(outside=[torch.nn.Parameter(torch.ones(()))]))


def best():
    youngest = ModelCheckpoint(monitor="age")
    return [fit(Regression(), youngest), Path(youngest.best_model_path).name]


def edits():
    class Editing(ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            super()._save_checkpoint(trainer, filepath)
            torch.save(torch.load(filepath) | {"edited": True}, filepath)

    result = fit(Regression(), Editing("out", save_top_k=-1))
    return [result, {path.name: "edited" in torch.load(path) for path in Path("out").iterdir()}]


Path("result.json").write_text(json.dumps([globals()[name]() for name in sys.argv[1:]]))
