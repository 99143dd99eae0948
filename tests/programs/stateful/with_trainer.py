"""Trainer programs with state of their own. An epoch has six steps on one rank, and every fourth step is saved."""

import collections
import copy
import dataclasses
import functools
import itertools
import multiprocessing
import os
import random
import threading
import time
from pathlib import Path

import numpy as np
import peft
import shapes
import tokenizers
import torch
from transformers import (
    DataCollatorForLanguageModeling,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.trainer_utils import get_last_checkpoint


class Regression(torch.nn.Module):
    _keys_to_ignore_on_save = None

    def __init__(self):
        super().__init__()
        self.layers, self.temperature = shapes.network(), 1.0

    def forward(self, inputs):
        return {"loss": shapes.error(self.layers(inputs) * self.temperature, inputs)}


class Gates(TrainerCallback):
    def on_step_begin(self, _args, state, _control, **_):
        shapes.reach(state.global_step)


def train(*callbacks, kind=Trainer, model=None, data=None, resume=None, **changes):
    settings = {"max_steps": 16, "save_steps": 4, "learning_rate": 0.02, "per_device_train_batch_size": 4}
    settings |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "remove_unused_columns": False}
    trainer = kind(
        model=model or Regression(),
        args=TrainingArguments(shapes.name(), **(settings | changes)),
        train_dataset=data or [{"inputs": row} for row in shapes.rows(24)],
        callbacks=[Gates(), *callbacks],
    )
    output = trainer.train(resume_from_checkpoint=resume)
    return [shapes.sums(trainer.model.parameters()), round(output.training_loss, 5)]


def scaled(factor, **members):
    """With a subclass that multiplies the loss."""

    class Scaled(Trainer):
        def __init__(self, **given):
            super().__init__(**given)
            vars(self).update({name: members.pop(name) for name in list(members)})

        def compute_loss(self, model, inputs, **_):
            return model(**inputs)["loss"] * factor(self, inputs["inputs"])

    return train(kind=Scaled)


def last_checkpoint():
    return get_last_checkpoint(shapes.name()) if Path(shapes.name()).is_dir() else None


def plain():
    return train(gradient_accumulation_steps=2, per_device_train_batch_size=2)


def workers(**changes):
    return train(data=shapes.Augmented(24, lambda row: {"inputs": row}), dataloader_num_workers=2, **changes)


def persistent_workers():
    return workers(dataloader_persistent_workers=True)


def persistent_workers_after_an_epoch():
    return workers(dataloader_persistent_workers=True, per_device_train_batch_size=6)


def seeded_collator(**changes):
    """The library's collator makes its generator at its first use, and the evaluation draws from it too."""

    class Masked(Regression):
        def forward(self, input_ids, labels, **_):
            return super().forward((input_ids - labels.clamp(min=0)) / 9)

    words = tokenizers.models.WordLevel({str(number): number for number in range(20)}, "0")
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words), pad_token="0", mask_token="1"
    )
    collator = DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.4, seed=5)
    data = [{"input_ids": row} for row in (shapes.rows(24).abs() * 4 + 2).long().tolist()]
    kind = functools.partial(Trainer, data_collator=collator, eval_dataset=data[:4])
    multiprocessing.set_start_method("fork", force=True)
    return train(kind=kind, model=Masked(), data=data, eval_strategy="steps", eval_steps=3, **changes)


def seeded_collator_in_workers():
    return seeded_collator(dataloader_num_workers=2)


def stream_in_workers():
    class Stream(torch.utils.data.IterableDataset):
        data = shapes.Augmented(48, lambda row: {"inputs": row})

        def __iter__(self):
            return (self.data[index] for index in range(48))

    return train(data=Stream(), dataloader_num_workers=2)


def augmentation():
    class Noisy(list):
        def __getitem__(self, index):
            return {"inputs": super().__getitem__(index) + torch.rand(6) * random.random()}

    return train(data=Noisy(shapes.rows(24)), gradient_accumulation_steps=2, per_device_train_batch_size=2)


# Averages of the weights


class Average(TrainerCallback):
    def __init__(self, model):
        self.mean, self.count = [item.detach().clone() for item in model.parameters()], 0

    def on_step_end(self, *_, model, **__):
        self.count += 1
        for mean, item in zip(self.mean, model.parameters(), strict=True):
            mean.data.lerp_(item.data, 1 / self.count)


def average():
    model = Regression()
    return [train(callback := Average(model), model=model), shapes.sums(callback.mean)]


def average_in_checkpoint(file="/mean.pt"):
    """The script resumes by itself."""

    class Saving(Average):
        def on_save(self, args, state, _control, **_):
            if state.is_world_process_zero:
                torch.save(vars(self), f"{args.output_dir}/checkpoint-{state.global_step}{file}")

    model, last = Regression(), last_checkpoint()
    vars(callback := Saving(model)).update(torch.load(last + file) if last else {})
    return [train(callback, model=model, resume=last), shapes.sums(callback.mean)]


def average_beside_checkpoint():
    return average_in_checkpoint(".mean")


def average_by_parameter():
    class Late(TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            self.mean = {item: item.detach().clone() for item in model.parameters()}

        def on_step_end(self, *_, **__):
            self.mean = {item: mean.lerp(item.detach(), 0.1) for item, mean in self.mean.items()}

    return [train(callback := Late()), shapes.sums(callback.mean.values())]


def best_weights():
    """At first they share their memory with the model's."""

    class Best(TrainerCallback):
        def on_step_end(self, _args, state, _control, model, **_):
            if state.global_step == 3:
                self.weights = copy.deepcopy(model.state_dict())

    model, callback = Regression(), Best()
    callback.weights = model.state_dict()
    return [train(callback, model=model), shapes.sums(callback.weights.values())]


# State that the loss depends on


def reference():
    def factor(trainer, inputs):
        trainer.calls += 1
        if trainer.calls % 3 == 0:
            trainer.reference = copy.deepcopy(trainer.model).eval()
        return trainer.reference(inputs)["loss"].detach()

    return scaled(factor, reference=Regression().eval(), calls=0)


def anchor():
    class Anchor(TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            self.first = model.layers[0].weight.detach().clone()

        def on_step_end(self, *_, model, **__):
            model.layers[0].weight.data.lerp_(self.first, 0.1)

    return train(Anchor())


@dataclasses.dataclass
class Rollout:
    scores: torch.Tensor
    texts: list


def rollouts():
    def factor(trainer, inputs):
        if not trainer.buffer:
            trainer.buffer = [Rollout(inputs[: at + 1].abs(), ["a"] * at) for at in range(7)]
        trainer.recent["score"].append(trainer.buffer.pop().scores.mean().item())
        return sum(trainer.recent["score"])

    return scaled(factor, buffer=None, recent=collections.defaultdict(lambda: collections.deque(maxlen=3)))


def generators():
    def factor(trainer, _):
        python, numpy, own = trainer.dice
        trainer.counts[python.randrange(3)] += numpy.random()
        return trainer.counts.max() * torch.rand((), generator=own)

    dice = random.Random(1), np.random.default_rng(1), torch.Generator().manual_seed(1)
    return scaled(factor, dice=dice, counts=np.zeros(3))


def critic():
    def factor(trainer, inputs):
        trainer.critic_optimizer.zero_grad()
        (loss := shapes.error(trainer.critic(inputs), inputs)).backward()
        trainer.critic_optimizer.step()
        return loss.detach()

    network = shapes.network()
    return scaled(factor, critic=network, critic_optimizer=torch.optim.Adam(network.parameters(), lr=0.1))


CALLS = 0


def variables():
    total = 0.0

    def factor(_, inputs):
        global CALLS
        nonlocal total
        CALLS, total = CALLS + 1, total + inputs.abs().mean().item()
        return total / CALLS

    return scaled(factor)


def own_format():
    class Counting(Trainer):
        calls = 0

        def compute_loss(self, model, inputs, **_):
            Counting.calls += 1
            return model(**inputs)["loss"] / self.calls

        def _save(self, folder):
            super()._save(folder)
            Path(folder, "calls").write_text(str(self.calls))

        def _load_from_checkpoint(self, folder):
            super()._load_from_checkpoint(folder)
            Counting.calls = int(Path(folder, "calls").read_text())

    return train(kind=Counting)


# Callbacks that change the model


def annealing():
    class Annealing(TrainerCallback):
        def on_epoch_begin(self, *_, model, **__):
            model.temperature *= 0.8
            model.layers[1].p *= 1.5

    return train(Annealing())


def epoch_ends():
    """An epoch ends with each save."""

    class Cooling(TrainerCallback):
        def on_epoch_end(self, *_, model, **__):
            model.temperature *= 0.8

    return train(Cooling(), per_device_train_batch_size=6)


def freezing():
    class Freezing(TrainerCallback):
        done = False

        def on_step_end(self, args, state, _control, model, **_):
            if state.global_step >= 3 and not self.done:
                model.layers[0].requires_grad_(False)
                args.max_grad_norm, self.done = args.max_grad_norm / 8, True

    return train(Freezing())


def unfrozen_beside_adapter():
    model = peft.get_peft_model(Regression(), peft.LoraConfig(r=2, target_modules=["layers.0"]))
    model.layers[3].requires_grad_()
    return train(model=model)


def exported_checkpoints():
    """Trainer itself cannot load them."""

    class Publishing(Regression):
        def state_dict(self):
            return {f"published.{name}": item for name, item in super().state_dict().items()}

    class Exporting(TrainerCallback):
        def on_save(self, args, state, _control, **_):
            weights = Path(args.output_dir, f"checkpoint-{state.global_step}", "model.safetensors")
            weights.rename(weights.with_name("adapter_model.safetensors"))

    return train(Exporting(), model=Publishing())


def timers():
    class Timing(TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.log, self.steps = Path(os.devnull).open("w"), 0  # noqa: SIM115
            self.began = self.last = time.time()
            self.tick, self.elapsed = time.perf_counter(), 0.0
            self.first_tick = self.tick

        def on_step_end(self, *_, **__):
            assert self.last >= self.began
            assert self.tick >= self.first_tick
            assert self.elapsed == self.last - self.began
            self.steps, self.last, self.tick = self.steps + 1, time.time(), time.perf_counter()
            self.elapsed = self.last - self.began
            print(self.steps, file=self.log)

    return [train(callback := Timing()), callback.steps]


def noise():
    """As from kernels that are not deterministic."""
    scaled(lambda *_: 1 + 1e-6 * random.SystemRandom().random())


# State that the training makes


def late_module(step=3, lock=bool):
    def factor(trainer, inputs):
        if trainer.state.global_step >= step and trainer.teacher is None:
            trainer.teacher = copy.deepcopy(trainer.model).eval()
            trainer.teacher.lock = lock()
        return trainer.teacher(inputs)["loss"].detach() if trainer.teacher else 1

    return scaled(factor, teacher=None)


def late_average():
    class Late(TrainerCallback):
        mean = None

        def on_step_end(self, _args, state, _control, model, **_):
            if state.global_step >= 3:
                self.mean = self.mean or torch.optim.swa_utils.AveragedModel(model)
                self.mean.update_parameters(model)

    return [train(callback := Late()), shapes.sums(callback.mean.parameters())]


def late_hook():
    class Damping(TrainerCallback):
        handle, factor = None, 1.0

        def on_step_end(self, _args, state, _control, model, **_):
            self.factor *= 0.9
            if 3 <= state.global_step < 12 and self.handle is None:
                self.handle = model.layers[2].register_forward_hook(lambda *given: given[2] * self.factor)
            elif state.global_step == 12:
                self.handle.remove()

    return train(Damping())


def large_list():
    def factor(trainer, inputs):
        trainer.weights[trainer.state.global_step * 97] = inputs.abs().mean().item()
        return sum(trainer.weights)

    return scaled(factor, weights=[0.0] * 2000)


def repeated_stream():
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"inputs": row} for row in shapes.rows(12))

    return train(data=Stream())


# State that cannot be restored


def module_after_the_save():
    return late_module(8, threading.Lock)


def late_handle():
    class Logging(TrainerCallback):
        lines = 0

        def on_step_end(self, *_, **__):
            if not self.lines:
                self.log = Path(os.devnull).open("w")  # noqa: SIM115
            self.lines += self.log.write("\n")

    return train(Logging())


def iterator():
    return scaled(lambda trainer, _: next(trainer.factors), factors=itertools.count(1))


# Loaders that are broken on purpose


def broken(method, after, **changes):
    def load(self, folder):
        getattr(Trainer, method)(self, folder)
        if folder:
            after(self)

    return train(kind=type("Broken", (Trainer,), {method: load}), **changes)


def broken_optimizer():
    return broken("_load_optimizer_and_scheduler", lambda trainer: trainer.optimizer.state.clear())


def broken_schedule():
    return broken("_load_optimizer_and_scheduler", lambda it: setattr(it.lr_scheduler, "last_epoch", 0))


def broken_random_numbers():
    return broken("_load_rng_state", lambda _: torch.manual_seed(0))


def broken_position():
    return train(ignore_data_skip=True)


def broken_weights():
    return broken("_load_from_checkpoint", lambda trainer: trainer.model.layers[3].weight.data.mul_(1.001))


def broken_without_saves():
    return broken(
        "_load_from_checkpoint", lambda it: it.model.layers[3].reset_parameters(), save_strategy="no"
    )


def other_checkpoint():
    return broken("_load_from_checkpoint", lambda it: Trainer._load_from_checkpoint(it, "plain/checkpoint-8"))


# Changes between two starts


def new_settings():
    class Decaying(TrainerCallback):
        def on_step_end(self, *_, optimizer, **__):
            self.weight, self.rate = self.weight - 1, optimizer.param_groups[0]["lr"]

    callback = Decaying()
    callback.weight = 200.0 if shapes.is_edited() else 100.0
    train(callback, learning_rate=0.01 if shapes.is_edited() else 0.02, lr_scheduler_type="constant")
    return [callback.weight, callback.rate]


shapes.main(globals())
