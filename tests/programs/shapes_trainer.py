"""Trainer programs of different shapes. The arguments name functions, whose results go to result.json.

A training's gates have its name as their phase.
"""

import functools
import json
import os
import sys
from pathlib import Path

import gate
import peft
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers import Trainer, TrainerCallback, TrainingArguments


class Regression(torch.nn.Module):
    _keys_to_ignore_on_save = None

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.norm, self.last = (
            torch.nn.Linear(6, 12),
            torch.nn.BatchNorm1d(12),
            torch.nn.Linear(12, 1),
        )

    def forward(self, inputs, labels):
        return {"loss": (self.last(self.norm(self.first(inputs)).relu())[:, 0] - labels).square().mean()}


class Gates(TrainerCallback):
    def on_step_begin(self, args, state, _control, **_):
        gate.reach(state.global_step, args.run_name)


def build(name="step", model=None, kind=Trainer, callbacks=(), **changes):
    rows = torch.randn(128, 6, generator=torch.Generator().manual_seed(2))
    settings = {"max_steps": 12, "save_steps": 4, "learning_rate": 0.02, "per_device_train_batch_size": 4}
    settings |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "remove_unused_columns": False}
    return kind(
        model=model or Regression(),
        args=TrainingArguments(f"out/{name}", run_name=name, **(settings | changes)),
        train_dataset=[{"inputs": row, "labels": row.prod()} for row in rows],
        callbacks=[Gates(), *callbacks],
    )


def train(trainer):
    trainer.train()
    tensors = [*trainer.model.named_parameters(), *trainer.model.named_buffers()]
    return {name: item.double().sum().item() for name, item in tensors}


def adapted():
    return peft.get_peft_model(Regression(), peft.LoraConfig(r=2, target_modules=["first"]))


# Save code that only the end of the program is meant to run


def merging():
    class Merging(Trainer):
        def save_model(self, *args, **kwargs):
            self.model.merge_adapter()
            super().save_model(*args, **kwargs)

    return train(build(model=adapted(), kind=Merging, save_strategy="no"))


def rounding():
    class Rounding(Trainer):
        def save_model(self, *args, **kwargs):
            self.model.first.bfloat16()
            super().save_model(*args, **kwargs)

    return train(build(kind=Rounding, save_strategy="no"))


def save_calls():
    """Each way to replace each save method."""
    calls = []

    def counted(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            calls.append(function.__name__)
            return function(*args, **kwargs)

        return wrapper

    class Published(transformers.PreTrainedModel):
        save_pretrained = counted(transformers.PreTrainedModel.save_pretrained)

        def __init__(self):
            super().__init__(transformers.PretrainedConfig())
            self.inner = Regression()
            self.post_init()

        def forward(self, inputs, labels):
            return self.inner(inputs, labels)

    names = ("save_model", "_save", "_save_optimizer_and_scheduler", "_save_rng_state", "_save_checkpoint")
    originals = {name: getattr(Trainer, name) for name in names}
    subclass = type("Own", (Trainer,), {name: counted(method) for name, method in originals.items()})
    build("subclass", Published(), subclass, save_strategy="no").train()
    trainer = build("instance", adapted(), save_strategy="no")
    vars(trainer).update({name: counted(getattr(trainer, name)) for name in names})
    trainer.model.save_pretrained = counted(trainer.model.save_pretrained)
    trainer.train()
    for name, method in originals.items():
        setattr(Trainer, name, counted(method))
    build("class").train()
    for name, method in originals.items():
        setattr(Trainer, name, method)
    return calls


# Weights that the library's save leaves out, or that its load ignores


class Scaling(Trainer):
    """Trains a parameter that is no part of the model."""

    def create_optimizer(self):
        self.scale = torch.nn.Parameter(torch.ones(()))
        self.optimizer = torch.optim.AdamW([*self.model.parameters(), self.scale], lr=0.02)

    def compute_loss(self, model, inputs, **_):
        self.scale.grad = None
        return model(**inputs)["loss"] * self.scale.exp()


def unfrozen():
    model = adapted()
    model.base_model.model.last.requires_grad_()
    return train(build(model=model, kind=Scaling, save_strategy="no"))


def language_model(adapt):
    torch.manual_seed(1)
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
    )
    model = transformers.LlamaForCausalLM(config)
    trainer = build(model=adapt(model) or model)
    trainer.train_dataset = [{"input_ids": row, "labels": row} for row in torch.randint(32, (64, 6))]
    return train(trainer)


def prompt_encoder():
    config = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=8)
    return language_model(lambda model: peft.get_peft_model(model, config))


def added_adapter():
    return language_model(lambda model: model.add_adapter(peft.LoraConfig()))


def renamed_keys():
    class Renaming(Regression):
        def state_dict(self):
            found = super().state_dict()
            return {name.replace("first.", "published."): item for name, item in found.items()}

    return train(build(model=Renaming(), save_strategy="no"))


def ignores_snapshots():
    class Ignoring(Trainer):
        def _load_from_checkpoint(self, path):
            if not Path(path, "model.safetensors").is_symlink():
                super()._load_from_checkpoint(path)

    return train(build(kind=Ignoring))


# Callbacks that edit a checkpoint


class Editing(TrainerCallback):
    def __init__(self, edit, event="on_save"):
        def call(args, state, _control, **_):
            folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
            if state.is_world_process_zero and (folder / "training_args.bin").exists():
                gate.reach(state.global_step, "callback")
                (folder / "training_args.bin").unlink()
                gate.reach(state.global_step, "editing")
                edit(folder)

        setattr(self, event, call)


def annotate(folder):
    state = folder / "trainer_state.json"
    state.write_text(" " + state.read_text())
    (folder / "edited").touch()


def edits(edit=annotate, event="on_save"):
    weights = train(build(callbacks=[Editing(edit, event)]))
    states = sorted(Path("out").rglob("trainer_state.json"))
    marks = [path.read_text()[0] for path in states]
    return [weights, marks, sorted(map(str, Path("out").rglob("*")))]


def edits_later():
    return edits(event="on_step_begin")


def renames():
    return edits(lambda folder: folder.rename(f"out/done-{folder.name}"))


def prunes():
    return edits(lambda folder: (folder / "optimizer.pt").unlink())[0]


def prunes_sgd():
    """Only its schedule has a state."""
    return train(build(callbacks=[Editing(lambda folder: (folder / "optimizer.pt").unlink())], optim="sgd"))


def rewrite_weights(change, folder):
    save_file(dict(change(*item) for item in load_file(folder / "model.safetensors").items()), folder / "new")
    (folder / "new").rename(folder / "model.safetensors")


def exports():
    """Trainer ignores these keys with a warning."""
    return edits(functools.partial(rewrite_weights, lambda name, item: (name.replace("last", "head"), item)))


def casts():
    return edits(functools.partial(rewrite_weights, lambda name, item: (name, item.bfloat16())))


# Several trainings


def stages():
    """The first can have no snapshots."""
    first = build("first", ignore_data_skip=True)
    output = first.train()
    losses = [output.training_loss, output.metrics["train_loss"], first.state.log_history[-1]["train_loss"]]
    return [losses, train(build())]


def smaller_batches():
    class Limited(Trainer):
        def training_step(self, model, inputs, *more):
            if self.state.global_step == 10 and len(inputs["labels"]) > 3:
                raise RuntimeError("CUDA out of memory.")
            return super().training_step(model, inputs, *more)

    return train(build(kind=Limited, auto_find_batch_size=True))


results = [globals()[name]() for name in sys.argv[1:]]
if os.environ.get("RANK", "0") == "0":
    Path("result.json").write_text(json.dumps(results))
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
