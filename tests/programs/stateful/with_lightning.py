"""Lightning programs with state of their own. An epoch has four steps, and ends with a save."""

import copy

import lightning
import shapes
import torch
import torchmetrics
from lightning.pytorch import callbacks
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader

SETTINGS = {"accelerator": "cpu", "max_epochs": 4, "logger": False, "enable_progress_bar": False}


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers, self.lr, self.means = shapes.network(), 0.02, []
        self.register_buffer("temperature", torch.ones(()))

    @property
    def backbone(self):
        return self.layers[0]

    def training_step(self, batch):
        if not any("LR" in type(item).__name__ for item in self.trainer.callbacks):
            shapes.reach(self.global_step)
        self.log("loss", loss := shapes.error(self.layers(batch) * self.temperature, batch), on_epoch=True)
        return loss

    def validation_step(self, batch):
        self.log("error", shapes.error(self.layers(batch), batch))

    def on_train_epoch_end(self):
        self.means.append(float(self.trainer.callback_metrics.get("loss_epoch", 0)))

    def configure_optimizers(self):
        return torch.optim.Adam([item for item in self.parameters() if item.requires_grad], lr=self.lr)


def fit(module, *given, tune=False, generator=None, **settings):
    trainer = lightning.Trainer(default_root_dir=shapes.name(), callbacks=list(given), **SETTINGS, **settings)
    loader = DataLoader(shapes.rows(16), batch_size=4, shuffle=True, generator=generator)
    if tune:
        Tuner(trainer).lr_find(module, loader, num_training=20, early_stop_threshold=None)
    own = trainer.reload_dataloaders_every_n_epochs
    trainer.fit(module, None if own else loader, DataLoader(shapes.rows(4), batch_size=4))
    return [shapes.sums(module.state_dict().values()), module.means]


def plain():
    return fit(Regression())


def workers(*given, **options):
    trainer = lightning.Trainer(default_root_dir=shapes.name(), callbacks=list(given), **SETTINGS)
    module, options = Regression(), {"batch_size": 4, "num_workers": 2, **options}
    loader = DataLoader(shapes.Augmented(16), shuffle=True, **options)
    trainer.fit(module, loader, DataLoader(shapes.rows(4), **options))
    return [shapes.sums(module.state_dict().values()), module.means]


def persistent_workers():
    return workers(persistent_workers=True)


def persistent_workers_within_epochs():
    return workers(callbacks.ModelCheckpoint(every_n_train_steps=7), persistent_workers=True)


def own_generator():
    return fit(Regression(), generator=torch.Generator().manual_seed(3))


def saves_within_epochs():
    class Cooling(Regression):
        def on_train_batch_end(self, *_):
            self.temperature *= 0.9

    return fit(Cooling(), callbacks.ModelCheckpoint(every_n_train_steps=7))


def plateau(*given, **settings):
    class Plateau(Regression):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.99)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": "error"}}

    return fit(Plateau(), *given, **settings)


def saves_on_last_batch():
    return plateau(callbacks.ModelCheckpoint(every_n_train_steps=4))


def saves_after_validation():
    return plateau(val_check_interval=2)


def backbone():
    return fit(Regression(), callbacks.BackboneFinetuning(1, backbone_initial_ratio_lr=0.01))


def annealing():
    class Annealing(Regression):
        def on_train_epoch_start(self):
            self.temperature *= 0.5
            self.layers[3].weight.data *= 0.9

    return fit(Annealing())


def outputs():
    class Collecting(Regression):
        def on_train_epoch_start(self):
            self.outputs = []

        def training_step(self, batch):
            self.outputs.append(loss := super().training_step(batch))
            self.metric.update(loss.detach())
            return loss

        def on_train_epoch_end(self):
            self.means += [torch.stack(self.outputs).mean().item(), self.metric.compute().item()]

    module = Collecting()
    module.metric = torchmetrics.MeanMetric()
    return fit(module)


def average():
    class Average(lightning.Callback):
        def on_fit_start(self, _trainer, module):
            self.mean = torch.optim.swa_utils.AveragedModel(module.layers)

        def on_train_batch_end(self, _trainer, module, *_):
            self.mean.update_parameters(module.layers)

    return [fit(Regression(), callback := Average()), shapes.sums(callback.mean.parameters())]


def manual():
    """The head is updated with every fourth batch."""

    class Manual(Regression):
        def configure_optimizers(self):
            return [torch.optim.Adam(self.layers[at].parameters(), lr=0.02) for at in (0, 3)]

        def training_step(self, batch, index):
            self.manual_backward(super().training_step(batch))
            for optimizer in [self.optimizers()[0], *self.trainer.optimizers[1:] * (index == 3)]:
                optimizer.step()
                optimizer.zero_grad()

    module = Manual()
    module.automatic_optimization = False
    return fit(module)


def stochastic_averaging():
    return fit(Regression(), callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2))


def growing_loader():
    class Growing(Regression):
        count = 8

        def train_dataloader(self):
            self.count += 4
            return DataLoader(shapes.rows(self.count), batch_size=4)

    return fit(Growing(), reload_dataloaders_every_n_epochs=1)


def reloaded_data():
    class Reloading(Regression):
        def train_dataloader(self):
            return DataLoader(shapes.rows(16) + self.current_epoch, batch_size=4)

    return fit(Reloading(), reload_dataloaders_every_n_epochs=3)


def late_teacher():
    class Distilling(Regression):
        def training_step(self, batch):
            if self.global_step == 2:
                self.frozen = copy.deepcopy(self.layers).requires_grad_(False)
            loss = super().training_step(batch)
            return loss * self.frozen(batch).mean() if self.global_step >= 2 else loss

    return fit(Distilling())


def tuned():
    return fit(Regression(), tune=True)


def pruning():
    return fit(Regression(), callbacks.ModelPruning("l1_unstructured", amount=0.2))


def broken_optimizer():
    class Broken(Regression):
        def on_load_checkpoint(self, checkpoint):
            checkpoint["optimizer_states"][0]["state"].clear()

    return fit(Broken())


def broken_weights():
    class Broken(Regression):
        def on_load_checkpoint(self, checkpoint):
            checkpoint["state_dict"]["layers.3.weight"] *= 1.001

    return fit(Broken())


shapes.main(globals())
