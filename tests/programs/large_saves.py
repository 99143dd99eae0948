"""Saves about 3 MB every 10 of 40 steps, in `out`. Arguments: trainer, lightning, accelerate or keep; how many it keeps (0: all)."""

import sys
from pathlib import Path

import torch

sys.path.append(str(Path(__file__).parent))
import gate

KIND, KEPT, STEPS, EVERY = sys.argv[1], int(sys.argv[2]), 40, 10


def keep():
    import ciuic_progress

    model = torch.nn.Linear(500, 500)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in ciuic_progress.keep(model=model, optimizer=optimizer, folder="out", save_steps=EVERY).steps(
        STEPS
    ):
        gate.reach(step)
        level = 5 if step >= 17 and "rising" in sys.argv else 2
        (0 * model(torch.ones(500)).mean() + level).backward()
        optimizer.step()


def accelerate():
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    project = ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=KEPT or None)
    accelerator, model = Accelerator(cpu=True, project_config=project), torch.nn.Linear(500, 500)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    for step in range(1, STEPS + 1):
        accelerator.backward(model(torch.ones(500)).mean())
        optimizer.step()
        if step % EVERY == 0:
            accelerator.save_state()


def trainer():
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Linear):
        def forward(self, inputs, labels):
            gate.reach(made.state.global_step)
            return {"loss": (super().forward(inputs) - labels).square().mean()}

    saves = {"save_steps": EVERY, "save_total_limit": KEPT or None}
    arguments = TrainingArguments("out", max_steps=STEPS, use_cpu=True, report_to=[], **saves)
    data = [{"inputs": row, "labels": row} for row in torch.ones(64, 500)]
    made = Trainer(model=Model(500, 500), args=arguments, train_dataset=data)
    made.train()


def lightning():
    from lightning.pytorch import LightningModule, Trainer, callbacks

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(500, 500)

        def training_step(self, batch):
            gate.reach(self.global_step)
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    saves = callbacks.ModelCheckpoint(
        "out", every_n_train_steps=EVERY, monitor="step", mode="max", save_top_k=KEPT or -1
    )
    made = Trainer(accelerator="cpu", max_steps=STEPS, logger=False, callbacks=[saves])
    made.fit(Model(), torch.utils.data.DataLoader(torch.ones(64, 500)))


globals()[KIND]()
