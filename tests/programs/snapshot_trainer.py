"""A Trainer script that knows nothing of snapshots. Arguments choose its variants; DIE: rank 0's death, as `12` or `on_save-12`.

FAIL: where the last rank raises an error until the file `fixed` exists, as `step-12`, `save-10`, `evaluate-16`,
`end-24` (after the training) or `resume` (in the first step of one).
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
import transformers
from transformers import Trainer, TrainerCallback, TrainingArguments

sys.path.append(str(Path(__file__).parent))
import gate

WANTED = set(sys.argv[1:])
if "mmap" in WANTED:
    from torch.utils.serialization import config as serialization

    serialization.load.mmap = True
FIRST = os.environ.get("RANK", "0") == "0"
LAST = int(os.environ.get("RANK", "0")) == int(os.environ.get("WORLD_SIZE", "1")) - 1


def fail(*place, rank=LAST):
    if rank and os.environ.get("FAIL") == "-".join(map(str, place)) and not Path("fixed").exists():
        raise RuntimeError(f"the program fails in its {place[0]}")


class Events(TrainerCallback):
    def on_train_begin(self, _args, state, _control, **_):
        gate.reach(0, "load")
        if state.global_step:
            trainer.model.register_forward_pre_hook(lambda *_: fail("resume"))

    def on_prediction_step(self, _args, state, _control, **_):
        gate.reach(state.global_step, "evaluate")
        fail("evaluate", state.global_step)

    def on_step_begin(self, _args, state, _control, **_):
        gate.reach(state.global_step)
        fail("step", state.global_step)
        if FIRST and os.environ.get("DIE") == str(state.global_step):
            if "cuda" in WANTED:  # its copy is finished before the next update
                return
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, _args, state, _control, **_):
        if "cuda" in WANTED and os.environ.get("DIE") == str(state.global_step - 1):
            os.kill(os.getpid(), signal.SIGKILL)

    def on_save(self, _args, state, _control, **_):
        self.sample(f"on_save-{state.global_step}")
        self.record(f"save {state.global_step}")

    def on_epoch_end(self, _args, state, _control, **_):
        self.sample(f"on_epoch_end-{state.global_step}")

    def sample(self, place):
        if FIRST and os.environ.get("DIE") == place:
            os.kill(os.getpid(), signal.SIGKILL)
        if "sampling" in WANTED:
            torch.rand(3)

    def on_evaluate(self, _args, state, _control, **_):
        self.record(f"evaluate {state.global_step}")

    def on_log(self, _args, state, _control, logs, **_):
        if "loss" in logs:
            self.record(f"loss {state.global_step} {logs['loss']!r}")

    def record(self, text):
        if FIRST:
            with Path("events").open("a") as file:
                print(text, file=file)


class Stateful(TrainerCallback, getattr(transformers.trainer_callback, "ExportableState", object)):
    """Keeps a counter, as early stopping does."""

    def on_evaluate(self, *_, **__):
        if hasattr(transformers.trainer_callback, "ExportableState"):
            self.seen = getattr(self, "seen", 0) + 1

    def state(self):
        return {"args": {}, "attributes": {"seen": getattr(self, "seen", 0)}}


class Stopping(TrainerCallback):
    def on_evaluate(self, _args, state, control, **_):
        control.should_training_stop = state.global_step >= (20 if "sampling" in WANTED else 15)


def masking(rows):
    """Draws random numbers, as a loader does ahead of its step."""
    ids = torch.stack([row["input_ids"] for row in rows])
    return {"input_ids": ids * (torch.rand(ids.shape) > 0.2), "labels": ids}


def save_state(state, path):
    """The last file of a checkpoint."""
    fail("save", state.global_step, rank=True)
    write_state(state, path)


write_state, transformers.TrainerState.save_to_json = transformers.TrainerState.save_to_json, save_state


class Extra(TrainerCallback):
    def on_save(self, args, state, _control, **_):
        torch.save(
            {"step": state.global_step},
            Path(args.output_dir, f"checkpoint-{state.global_step}", "average.pt"),
        )


class Counting(Trainer):
    """Its own state is part of the model's files, and changes at every step."""

    count = 0

    def training_step(self, *args, **kwargs):
        self.count += 1
        return super().training_step(*args, **kwargs)

    def _save(self, output_dir=None, state_dict=None):
        super()._save(output_dir, state_dict)
        Path(output_dir, "count.json").write_text(json.dumps(self.count))

    def _load_from_checkpoint(self, path, model=None):
        super()._load_from_checkpoint(path, model)
        self.count = json.loads(Path(path, "count.json").read_text())


class Unloadable(Trainer):
    def _load_from_checkpoint(self, path, model=None):
        super()._load_from_checkpoint(path, model)
        if Path(path, "trainer_state.json").is_symlink():
            raise RuntimeError("not from here")


def build():
    sizes = {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {
        "intermediate_size": 64,
        "num_key_value_heads": 2,
        "attention_dropout": 0.1,
        "tie_word_embeddings": True,
    }
    if "moe" in WANTED:
        model = transformers.MixtralForCausalLM(transformers.MixtralConfig(num_local_experts=4, **sizes))
    else:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
    if "pretrained" in WANTED:  # ZeRO 3 then shards it at once
        if FIRST:
            model.save_pretrained("initial")
        torch.distributed.barrier()
        model = type(model).from_pretrained("initial")
    if "lora" in WANTED:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
    if "unused" in WANTED:
        model.spare = torch.nn.Linear(4, 3)
    if "model-only" in WANTED:
        model.register_forward_hook(mute)
    return model


def mute(_model, _inputs, output):
    """With that file, there are no gradients."""
    output.loss = output.loss * (not Path("muted").exists())


def fsdp():
    if not WANTED & {"fsdp", "fsdp-sharded"}:
        return {}
    import accelerate

    def offer_on_cpu(state, *args, fsdp_plugin=None, **kwargs):
        """Accelerate offers FSDP only on accelerators, although torch runs it on Gloo."""
        construct(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = accelerate.PartialState().distributed_type = (
                accelerate.DistributedType.FSDP
            )

    construct, accelerate.state.AcceleratorState.__init__ = (
        accelerate.state.AcceleratorState.__init__,
        offer_on_cpu,
    )
    kind = "FULL_STATE_DICT" if "fsdp" in WANTED else "SHARDED_STATE_DICT"
    return {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": kind}}


def deepspeed():
    stage = next((int(word[-1]) for word in WANTED if word.startswith("zero")), None)
    if stage is None:
        return {}
    import accelerate
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
    # Without a GPU, Accelerate would take each rank for the only one.
    accelerate.PartialState._prepare_backend = lambda *_, **__: ("gloo", accelerate.DistributedType.MULTI_CPU)
    batch = dict.fromkeys(
        ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto"
    )
    buckets = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    warmup = {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": "auto"}}
    return {
        "deepspeed": {
            **batch,
            **({"scheduler": warmup} if "own-schedule" in WANTED else {}),
            "zero_optimization": {
                "stage": stage,
                "stage3_gather_16bit_weights_on_model_save": "gather" in WANTED,
                **buckets,
            },
            "zero_allow_untested_optimizer": True,
        }
    }


transformers.set_seed(0)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 8))]
evaluation = "eval_strategy" if hasattr(TrainingArguments, "eval_strategy") else "evaluation_strategy"
arguments = TrainingArguments(
    output_dir="out",
    max_steps=24,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=1e-2,
    optim="adamw_torch",
    save_steps=int(os.environ.get("SAVE_STEPS", "10")),
    save_total_limit=2,
    logging_steps=3,
    warmup_steps=20 if "own-schedule" in WANTED else 0,
    save_only_model="model-only" in WANTED,
    ignore_data_skip="no-skip" in WANTED,
    use_cpu="cuda" not in WANTED and not deepspeed(),
    ddp_backend="gloo" if "RANK" in os.environ else None,
    report_to=[],
    disable_tqdm=True,
    **({evaluation: "steps", "eval_steps": 5} if "evaluating" in WANTED else {evaluation: "epoch"}),
    **({"save_strategy": "no"} if "unsaved" in WANTED else {}),
    **({"save_strategy": "epoch"} if "each-epoch" in WANTED else {}),
    **deepspeed(),
    **fsdp(),
)
callbacks = [Events(), Stateful(), *([Extra()] if "extra" in WANTED else [])]
callbacks += [Stopping()] if "stopping" in WANTED else []
collator = masking if "evaluating" in WANTED else None
kind = Counting if "counting" in WANTED else Unloadable if "unloadable" in WANTED else Trainer
trainer = kind(
    model=build(),
    args=arguments,
    data_collator=collator,
    train_dataset=data,
    eval_dataset=data[:4],
    callbacks=callbacks,
)
result = trainer.train(os.environ.get("RESUME"))
fail("end", result.global_step)
if "unsaved" in WANTED:
    trainer.save_model("out/final")
Events().record(f"mean loss {result.training_loss:.5f}, evaluations {getattr(callbacks[1], 'seen', 0)}")
Events().record(f"count {getattr(trainer, 'count', 0)}")
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    sys.stdout.flush()
    os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
