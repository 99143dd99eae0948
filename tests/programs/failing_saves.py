"""Trainings whose saves fail, or only seem to. Each argument is a case, which trains in a folder of its name.

A file `fixed` removes the faults. With CATCH, an error is written to `errors.json` and the next case follows.
"""

import dataclasses
import json
import os
import sys
import threading
from pathlib import Path

sys.modules.update(torchao=None)  # slow to import
sys.path.append(str(Path(__file__).parent))
import gate
import torch

BROKEN = not Path("fixed").exists()


class Plain(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = torch.nn.Embedding(16, 8), torch.nn.Linear(8, 16)

    def forward(self, input_ids, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.second(self.first(input_ids)).mT, labels)}


@dataclasses.dataclass
class Score:
    value: float


def tokenizer_of(kind):
    import tokenizers

    return kind(
        tokenizer_object=tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, "a")), pad_token="a"
    )


def model_of(words):
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=16, tie_word_embeddings="tied" in words, **sizes)
    model = Plain() if "plain" in words else transformers.LlamaForCausalLM(config)
    layer = model.second if "plain" in words else model.model.layers[0].mlp.up_proj
    if "shared" in words:
        (model.first if "plain" in words else model.model.layers[0].mlp.gate_proj).weight = layer.weight
    if "strided" in words:
        layer.weight.data = layer.weight.data.T.contiguous().T
    if "generation" in words and BROKEN:
        model.generation_config.temperature = 0.9
    if "config" in words:
        config.pooling = threading.Event
    if "peft" in words:
        import peft

        lora = peft.LoraConfig(target_modules=["q_proj"], modules_to_save=["lm_head"])
        model = peft.get_peft_model(model, lora)
        if "adapter" in words:
            model.peft_config["default"].revision = Path("main")
    return model


def deepspeed_options(words):
    if not words & {"zero2", "zero3"}:
        return {"use_cpu": True}
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    zero = {"stage": 2 if "zero2" in words else 3, "reduce_bucket_size": 1000}
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": zero}
    return {
        "use_cpu": True,
        "ddp_backend": "gloo",
        "deepspeed": {**config, "zero_allow_untested_optimizer": True},
    }


def die_at(step):
    if os.environ.get("DIE") == str(step):
        os._exit(9)


def with_trainer(case, words):
    import transformers

    class Events(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            gate.reach(state.global_step)
            die_at(state.global_step)
            if "scheduler" in words:
                trainer.lr_scheduler.lock = threading.Lock()
            if state.global_step == 2 and "repaired" in words:
                model.generation_config.do_sample = True
            if state.global_step == 2 and words & {"logged", "dataclass"}:
                trainer.log({"score": torch.ones(()) if "logged" in words else Score(1.0)})

    class Own(transformers.Trainer):
        def _save(self, output_dir, *_, **__):
            Path(output_dir).mkdir(parents=True, exist_ok=True)

    class OwnTokenizer(transformers.PreTrainedTokenizerFast):
        def save_pretrained(self, *_, **__):
            assert trainer.control.should_save

    strategy = "no" if "unsaved" in words else "epoch" if "epochs" in words else "steps"
    args = transformers.TrainingArguments(
        case,
        num_train_epochs=2,
        per_device_train_batch_size=2,
        save_strategy=strategy,
        save_steps=500 if "late" in words else 4,
        save_only_model="weights" in words,
        report_to="none",
        disable_tqdm=True,
        **deepspeed_options(words),
    )
    if "argument" in words:
        args.reward = lambda: 0
    model, tokenizer = model_of(words), None
    if "tokenizer" in words:
        tokenizer = tokenizer_of(OwnTokenizer if "custom" in words else transformers.PreTrainedTokenizerFast)
        tokenizer.init_kwargs["lock"] = Path("lock")
    kind, data = Own if "own" in words else transformers.Trainer, [torch.arange(4)] * 6
    data = [{"input_ids": item, "labels": item} for item in data]
    if "trl" in words:
        import datasets
        import trl

        args = trl.SFTConfig(case, max_steps=6, save_steps=4, use_cpu=True, bf16=False, report_to="none")
        kind, tokenizer = trl.SFTTrainer, tokenizer_of(transformers.PreTrainedTokenizerFast)
        data, tokenizer.eos_token = datasets.Dataset.from_dict({"input_ids": [[1, 2, 3]] * 6}), "a"
    trainer = kind(model, args, train_dataset=data, processing_class=tokenizer, callbacks=[Events()])
    trainer.train()


def with_lightning(case, words):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)
            if "cleaned" in words:  # Lightning removes it
                self.hparams["activation"] = lambda item: item

        def training_step(self, batch):
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    class Data(lightning.LightningDataModule):
        def train_dataloader(self):
            return torch.utils.data.DataLoader(torch.ones(6, 2))

    class Stateful(lightning.Callback):
        def state_dict(self):
            return {"lock": threading.Lock()} if "callback" in words else {}

    data, callbacks = Data(), [Stateful()]
    if "hparams" in words:
        data.hparams.update(transform=lambda item: item, size=6)
    if not words & {"epochs", "unsaved"}:
        every = 500 if "late" in words else 0 if "disabled" in words else 4
        callbacks.append(lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=every))
    options = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": "unsaved" not in words}
    trainer = lightning.Trainer(default_root_dir=case, max_steps=6, callbacks=callbacks, **options)
    trainer.fit(Module(), datamodule=data)


def with_keep(case, words):
    import ciuic_progress

    class Tagged(torch.Tensor):
        """torch saves it, and a snapshot does not."""

    Tagged.__qualname__, globals()["Tagged"] = "Tagged", Tagged
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    extra = {"item": threading.Lock() if "lock" in words else torch.ones(1).as_subclass(Tagged)}
    state = ciuic_progress.keep(model=model, optimizer=optimizer, extra=extra, folder=case, save_steps=4)
    for step in state.steps(6):
        die_at(step)
        model(torch.ones(2)).sum().backward()
        optimizer.step()


errors = {}
for name in sys.argv[1:]:
    train = {"lightning": with_lightning, "keep": with_keep}.get(name.split("-")[0], with_trainer)
    try:
        train(name, set(name.split("-")))
    except Exception as error:
        if "CATCH" not in os.environ:
            raise
        errors[name] = f"{type(error).__name__}: {error}"
Path("errors.json").write_text(json.dumps(errors))
