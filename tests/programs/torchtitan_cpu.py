"""torchtitan 0.4.0's own Trainer, data loader and checkpoint manager on Gloo, with a model of one layer.

It replaces what needs a GPU or a newer torch. Arguments: the manager's `async_mode`, and `validate`.
Each rank writes its weights' digest after every step to `steps-RANK`.
"""

import hashlib
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import gate
import tokenizers
import torch
import torch.distributed as dist
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard

RANK, MODE = os.environ["RANK"], sys.argv[1]


def nothing(*_, **__):
    pass


def adapt_torch():
    torch.compile = lambda function=None, **_: function or (lambda decorated: decorated)
    vars(pipelining).setdefault("analyze_pipeline_activation_liveness", nothing)
    vars(pipelining).setdefault("PipelineStageInfo", object)
    vars(dist).setdefault("set_timeout", nothing)
    barrier = dist.barrier
    dist.barrier = lambda *args, **kwargs: barrier(*args, **kwargs | {"device_ids": None})


def adapt_device():
    from torchtitan.tools import utils

    calls = ("set_device", "synchronize", "empty_cache", "reset_peak_memory_stats")
    utils.device_type, utils.get_local_device = "cpu", lambda: torch.device("cpu")
    utils.device_module = SimpleNamespace(
        **dict.fromkeys(calls, nothing),
        current_device=int,
        get_device_name=str,
        memory_stats=lambda _: {},
        get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
    )


def adapt_model():
    from torchtitan.models.common.attention.attention import VarlenInnerAttention
    from torchtitan.models.common.decoder import Decoder

    def shard(model, parallelism_context, **_):
        for part in (*model.layers.values(), model):
            fully_shard(part, mesh=parallelism_context.get_mesh("dp"))

    def initialize(model, **options):
        initialize_buffers(model, **options)
        for weight in model.parameters():
            weight.to_local().normal_(std=0.02) if weight.ndim > 1 else None

    def attend(self, q_THK, k_THK, v_THV, **_):  # noqa: N803
        heads = (item.transpose(0, 1) for item in (q_THK, k_THK, v_THV))
        attention = torch.nn.functional.scaled_dot_product_attention
        return attention(*heads, is_causal=True, enable_gqa=True, dropout_p=0.1).transpose(0, 1)

    initialize_buffers = Decoder.init_weights
    Decoder._apply_fsdp, Decoder.init_weights, VarlenInnerAttention.forward = shard, initialize, attend


def write_inputs():
    folder = Path(f"inputs-{RANK}")
    folder.mkdir(exist_ok=True)
    words = {word: number for number, word in enumerate(["<s>", "</s>", *map(str, range(200))])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    rows = ({"text": " ".join(str(row * word % 200) for word in range(3 + row % 11))} for row in range(200))
    if not (folder / "text.json").exists():
        (folder / "text.json").write_text("\n".join(map(json.dumps, rows)))
    return folder


def configure(folder):
    from torchtitan.components import data, optim
    from torchtitan.components.checkpointer.dcp import CheckpointManager
    from torchtitan.components.data.text_datasets import DATASETS
    from torchtitan.components.loss import CrossEntropyLoss
    from torchtitan.components.validator import Validator
    from torchtitan.config import TrainingConfig
    from torchtitan.config.parallelism import ParallelismConfig
    from torchtitan.models.llama3 import build_model_config
    from torchtitan.trainer import Trainer

    parallelism, text = ParallelismConfig(), DATASETS["c4_test"]
    text.source.load_dataset_kwargs.update(data_files=str(folder / "text.json"), cache_dir=str(folder))
    model = build_model_config("debugmodel", seq_len=16, attn_backend="varlen", parallelism=parallelism)
    del model.layers[1:]
    packed = data.ConcatThenSplitPackingConfig(dataset=text)
    loader = data.GrainDataLoader.Config(dataset=packed, max_num_documents=16)
    adam = optim.AdamW.Config(pattern=".*", lr=1e-3, fused=False)
    config = Trainer.Config(
        model=model,
        parallelism=parallelism,
        hf_assets_path=str(folder),
        dump_folder="out",
        loss=CrossEntropyLoss.Config(global_vocab_size=2048),
        optim=optim.Optim.Config(
            optimizer=optim.OptimizersContainer.Config(optimizers=[adam]),
            lr_scheduler=optim.LRSchedulersContainer.Config(warmup_steps=2),
        ),
        training=TrainingConfig(
            steps=24,
            num_tokens_per_microbatch_per_dp_rank=16,
            max_context_length=16,
            disable_cuda_graphs=True,
            mixed_precision_param="float32",
        ),
        dataloader=loader,
        validator=Validator.Config(freq=7, steps=1, dataloader=loader) if "validate" in sys.argv else None,
        checkpointer=CheckpointManager.Config(interval=10, async_mode=MODE),
        activation_remat=None,
    )
    config.debug.seed, config.metrics.log_freq = 1, 2
    return config


def observe():
    from torchtitan.training_engine import TrainingEngine

    def update(engine):
        gate.reach(engine.num_completed_steps)
        norm = original(engine)
        weights = (item.to_local().detach().numpy().tobytes() for item in engine.model_parts[0].parameters())
        with Path(f"steps-{RANK}").open("a") as file:
            print(engine.num_completed_steps, hashlib.sha256(b"".join(weights)).hexdigest(), file=file)
        return norm

    original, TrainingEngine.optim_step = TrainingEngine.optim_step, update


if __name__ == "__main__":
    adapt_torch()
    adapt_device()
    import torchtitan.train

    adapt_model()
    observe()
    torchtitan.train.ConfigLoader.load = lambda _: configure(write_inputs())
    torchtitan.train.main()
