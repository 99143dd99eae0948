"""Trains once for each argument after the framework's name, and keeps only its newest checkpoints.

An argument lists steps at which the loss changes, with its level from there on: `0:2,38:5`.
"""

import sys
from pathlib import Path

import torch

import ciuic_progress

sys.path.append(str(Path(__file__).parent))
import gate

STEPS, SAVE_STEPS = 110, 20


class Model(torch.nn.Module):
    """Its loss has the given levels, with 10 % scatter. `step` goes into its checkpoints."""

    def __init__(self, levels):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(20_000))
        self.register_buffer("step", torch.zeros(()))
        self.levels = [tuple(map(float, item.split(":"))) for item in levels.split(",")]

    def loss(self, done):
        gate.reach(done)
        self.step.fill_(done + 1)
        level = [level for since, level in self.levels if since <= done + 1][-1]
        return self.weight.square().sum() + level * (1 + 0.1 * float(torch.randn(()).clamp(-1.5, 1.5)))


def trainer(levels, folder):
    sys.modules.update(torchao=None, datasets=None)  # slow to import
    import transformers

    class Wrapped(Model):
        def forward(self, x):
            return {"loss": self.loss(training.state.global_step)}

    arguments = transformers.TrainingArguments(
        folder,
        max_steps=STEPS,
        save_steps=SAVE_STEPS,
        save_total_limit=1,
        gradient_accumulation_steps=2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    training = transformers.Trainer(Wrapped(levels), arguments, train_dataset=[{"x": 0.0}] * 4000)
    training.train()


def lightning(levels, folder):
    import lightning

    class Wrapped(Model, lightning.LightningModule):
        def training_step(self, *_):
            return self.loss(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saves = lightning.pytorch.callbacks.ModelCheckpoint(folder, every_n_train_steps=SAVE_STEPS)
    training = lightning.Trainer(max_steps=STEPS, callbacks=saves, logger=False, enable_progress_bar=False)
    training.fit(Wrapped(levels), torch.utils.data.DataLoader(torch.zeros(200)))


def loop(levels, folder, *, reports=True, scale=False, device="cpu"):
    model = Model(levels).to(device)
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu", 1.0, growth_interval=30, enabled=scale)
    state = ciuic_progress.keep(model=model, optimizer=optimizer, folder=folder, save_steps=SAVE_STEPS)
    for step in state.steps(STEPS):
        loss = model.loss(step)
        scaler.scale(0 * loss if reports else loss).backward()
        scaler.step(optimizer)
        scaler.update()
        if reports:
            state.report(loss)


def scaled(levels, folder):
    loop(levels, folder, reports=False, scale=True)


def cuda(levels, folder):
    loop(levels, folder, reports=False, device="cuda")


def adversarial(levels, folder):
    models = {"one": Model(levels), "other": Model(levels)}
    optimizers = [torch.optim.SGD(model.parameters()) for model in models.values()]
    for step in ciuic_progress.keep(**models, folder=folder).steps(STEPS):
        for model, optimizer in zip(models.values(), optimizers, strict=True):
            model.loss(step).backward()
            optimizer.step()


torch.manual_seed(0)
for number, levels in enumerate(sys.argv[2:]):
    globals()[sys.argv[1]](levels, f"out{number}")
