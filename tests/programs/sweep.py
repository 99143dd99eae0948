"""Arguments: trainer, lightning, keep or loop; then a learning rate for each trial of 12 steps, with a save every four.

1e30 diverges before the first save. `stages`: all use one model. `deletes`: each removes its folder.
`children`, `forks`: each trial is a process, and the parent logs its exit code. A gate's phase is the learning rate.
"""

import multiprocessing
import shutil
import subprocess
import sys
from pathlib import Path

import gate
import torch


class Regression(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).square().mean()}


def trainer(model, rate):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Gate(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            gate.reach(state.global_step, rate)

    arguments = TrainingArguments(
        f"out/{rate}",
        max_steps=12,
        save_steps=4,
        logging_steps=1,
        learning_rate=float(rate),
        optim="sgd",
        max_grad_norm=0,
        use_cpu=True,
        report_to=[],
    )
    made = Trainer(model, arguments, train_dataset=[{"inputs": row} for row in data], callbacks=[Gate()])
    made.train()
    return made


def lightning(model, rate):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            gate.reach(self.global_step, rate)
            return self.model(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=float(rate))

    module, saver = Module(), pl.callbacks.ModelCheckpoint(f"out/{rate}")
    module.model = model
    made = pl.Trainer(accelerator="cpu", max_epochs=3, logger=False, callbacks=[saver])
    made.fit(module, torch.utils.data.DataLoader(data, batch_size=8))
    return made


def loop(model, rate):
    optimizer, steps = torch.optim.SGD(model.parameters(), lr=float(rate)), range(12)
    if framework == "keep":
        import ciuic_progress

        steps = ciuic_progress.keep(
            model=model, optimizer=optimizer, folder=f"out/{rate}", save_steps=4
        ).steps(12)
    for step in steps:
        gate.reach(step, rate)
        optimizer.zero_grad()
        model(data)["loss"].backward()
        optimizer.step()
        if step % 4 == 3:
            torch.save(model.state_dict(), f"{rate}.pt")
    return optimizer


def trial(word):
    global network, data
    if not kept or "stages" not in words:
        torch.manual_seed(0)
        network, data = Regression(8, 8), torch.randn(32, 8)
    kept.append(globals().get(framework, loop)(network, word))
    Path(f"{word}.score").write_text(repr(network(data)["loss"].item()))
    if "deletes" in words:
        shutil.rmtree(f"out/{word}", ignore_errors=True)


def in_process(word):
    if "children" in words:
        return subprocess.call([sys.executable, __file__, framework, word])
    child = multiprocessing.get_context("fork").Process(target=trial, args=(word,))
    child.start()
    child.join()
    return child.exitcode


framework, *words = sys.argv[1:]
kept, network, data = [], None, None
for word in (word for word in words if word[0].isdigit()):
    if {"children", "forks"} & set(words):
        code = in_process(word)
        with Path("codes.score").open("a") as codes:
            print(word, code, file=codes)
    else:
        trial(word)
