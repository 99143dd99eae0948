"""A `keep` loop or a Trainer with one GPU for each rank, and NCCL alone. Arguments choose its variants.

Each rank ends by writing its weights, its optimizer's counts and its number of open ports to `final-RANK.json`.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

import psutil
import torch
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

import ciuic_progress

sys.path.append(str(Path(__file__).parent))
import gate

WANTED = set(sys.argv[1:])
RANK, STEPS = int(os.environ["RANK"]), 8
WORKERS = 2 * ("pinned" in WANTED)


class Noisy(torch.utils.data.Dataset):
    """Draws random numbers in the loader's workers."""

    def __len__(self):
        return 96

    def __getitem__(self, index):
        return torch.full((8,), index / 96) + torch.randn(8)


def loop():
    torch.manual_seed(0)
    nn = torch.nn
    model = nn.Sequential(nn.Linear(8, 15), nn.BatchNorm1d(15), nn.Dropout(0.2), nn.Linear(15, 3))
    if "large" in WANTED:  # more than is pinned at a time
        model.ballast = nn.Parameter(torch.rand(70_000_000), requires_grad=False)
    if "fsdp" in WANTED:
        policy = {"offload_policy": CPUOffloadPolicy()} if "offload" in WANTED else {}
        for module in (model[0], model[3], model):
            fully_shard(module, **policy)
    else:
        model = nn.parallel.DistributedDataParallel(model.cuda())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    torch.manual_seed(RANK)
    sampler = torch.utils.data.DistributedSampler(Noisy())
    workers = {"num_workers": WORKERS, "pin_memory": True, "multiprocessing_context": "fork"}
    loader = torch.utils.data.DataLoader(Noisy(), 4, sampler=sampler, **(workers if WORKERS else {}))
    state = ciuic_progress.keep(model=model, optimizer=optimizer, loader=loader, folder="out", save_steps=3)
    for step in state.steps(STEPS):
        gate.reach(step)
        batch = state.batch()
        assert batch.is_pinned() == bool(WORKERS)
        loss = model(batch.cuda(non_blocking=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        state.report(loss)
        gate.reach(step, "updated")
        if "oom" in WANTED and (step, RANK, os.environ.get("CIUIC_GENERATION")) == (5, 1, "1"):
            if "simulated" in torch.cuda.get_device_name().lower():
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 4096.00 GiB")
            torch.empty(1 << 40, device="cuda")
    return model, optimizer


def trainer():
    """Under FSDP2. It saves nothing, since its own save may gather. With `overflow`, the first four updates are skipped."""
    import transformers

    class Gates(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            gate.reach(state.global_step)

        def on_optimizer_step(self, _args, state, _control, **_):
            gate.reach(state.global_step, "updated")

    def loss_of(outputs, _labels, **_):
        overflows = "overflow" in WANTED and training.state.global_step < 4
        return outputs.logits.float().square().mean() * (1e30 if overflows else 1)

    transformers.set_seed(0)
    sizes = {"vocab_size": 63, "hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(num_hidden_layers=1, attention_dropout=0.1, **sizes)
    config._attn_implementation = "eager"
    arguments = transformers.TrainingArguments(
        output_dir="out",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        learning_rate=1e-2,
        fp16="overflow" in WANTED,
        optim="adamw_torch" if "overflow" in WANTED else "adamw_torch_fused",  # which always has a state
        save_strategy="no",
        dataloader_num_workers=WORKERS,
        dataloader_multiprocessing_context="fork" if WORKERS else None,
        report_to=[],
        disable_tqdm=True,
        fsdp=True,
        fsdp_config={"version": 2},
    )
    training = transformers.Trainer(
        model=transformers.LlamaForCausalLM(config),
        args=arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in torch.randint(63, (64, 8))],
        compute_loss_func=loss_of,
        callbacks=[Gates()],
    )
    training.train()
    return training.model, training.optimizer


if __name__ == "__main__":
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    if f"no-gloo-{RANK}" in WANTED:
        os.environ["GLOO_SOCKET_IFNAME"] = "missing0"
    torch.use_deterministic_algorithms(True, warn_only=True)
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.distributed.init_process_group("nccl")
    model, optimizer = trainer() if "trainer" in WANTED else loop()
    shards = {name: getattr(item, "to_local", item.detach)() for name, item in model.state_dict().items()}
    final = {
        "weights": {name: hashlib.sha256(item.cpu().numpy()).hexdigest() for name, item in shards.items()},
        "counts": sorted({int(item["step"]) for item in optimizer.state.values()}),
        "ports": sum(item.status == "LISTEN" for item in psutil.Process().net_connections("tcp")),
    }
    Path(f"final-{RANK}.json").write_text(json.dumps(final))
    torch.distributed.barrier()
    sys.stdout.flush()
    os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
