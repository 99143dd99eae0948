"""What snapshots cost a stock Trainer script: python -P benchmarks/script_snapshots.py [--no-write]"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.document import put
from benchmarks.runs import CIUIC, stretches

# The script's last lines only time the hook, if there is one. Arguments: hidden size, layers, steps, and the step of its death.
PROGRAM = """
import json, os, signal, sys, time
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

hidden, layers, steps, death = map(int, sys.argv[1:])
found = {"ends": [], "snapshots": [], "stalls": [], "restore": 0.0}


class Clock(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        found["ends"].append(time.perf_counter())
        if state.global_step == death and os.environ["CIUIC_GENERATION"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)


def timed(owner, name, record):
    plain = getattr(owner, name)

    def wrapper(*args, **kwargs):
        began = time.perf_counter()
        result = plain(*args, **kwargs)
        record(time.perf_counter() - began)
        return result

    setattr(owner, name, wrapper)


if hook := sys.modules.get("ciuic_hook.resume._snapshots"):
    timed(hook.Snapshots, "_take", lambda seconds: (found["stalls"].append(seconds), found["snapshots"].append(len(found["ends"]))))
    for owner, name in ((hook.Snapshots, "restore"), (Trainer, "_load_from_checkpoint"), (Trainer, "_load_optimizer_and_scheduler")):
        timed(owner, name, lambda seconds: found.update(restore=found["restore"] + seconds))

config = LlamaConfig(vocab_size=512, hidden_size=hidden, intermediate_size=4 * hidden, num_hidden_layers=layers, num_attention_heads=4)
model = LlamaForCausalLM(config)
data = [{"input_ids": row, "labels": row} for row in torch.randint(512, (8192, 16 if death > 0 else 128))]
arguments = TrainingArguments(
    "out", max_steps=steps, save_steps=100, save_total_limit=1, per_device_train_batch_size=4, logging_steps=10, use_cpu=True,
    ddp_backend="gloo", report_to=[],
)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Clock()])
trainer.train()
if trainer.is_world_process_zero():
    found["size"] = 3 * sum(item.nbytes for item in model.parameters())
    source, target = torch.ones(2, found["size"] // 4)
    copies = []
    for _ in range(5):
        began = time.perf_counter()
        target.copy_(source)
        copies.append(time.perf_counter() - began)
    json.dump({**found, "copy": sorted(copies)[2]}, open("figures.json", "w"))
"""
SMALL, LARGE = (128, 4), (1024, 5)
SETTLED = 20  # steps


def run(ranks: int, arguments: tuple[int, ...], settings: tuple[str, ...] | None) -> dict:
    """The script's figures. Without `settings` it runs unsupervised."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    environment.pop("CIUIC_WECOM_KEY", None)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(PROGRAM)
        torchrun = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            f"--nproc_per_node={ranks}",
        ]
        commands = [[*torchrun, "train.py", *map(str, arguments)]]
        if settings is not None:
            options = ["--root", "runs", *(f"--set={item}" for item in settings)]
            commands = [[*CIUIC, "run", "--executor", "local", *options, "--", *commands[0]]]
            commands.append([*CIUIC, "supervise", "--root", "runs", "--until-done"])
        for command in commands:
            done = subprocess.run(
                command, cwd=folder, env=environment, capture_output=True, text=True, check=False
            )
            if done.returncode:
                raise SystemExit(done.stdout[-2000:] + done.stderr[-2000:])
        return json.loads(Path(folder, "figures.json").read_text())


def step_s(found: dict) -> float:
    ends = found["ends"][SETTLED:]
    return (ends[-1] - ends[0]) / (len(ends) - 1)


def throughput_row(ranks: int, steps: int, pairs: int) -> str:
    alone, supervised = [], []
    for turn in range(2 * pairs):
        ours = turn % 4 in {1, 2}
        (supervised if ours else alone).append(run(ranks, (*SMALL, steps, -1), () if ours else None))
    ratios = [step_s(first) / step_s(second) for first, second in zip(alone, supervised, strict=True)]
    interval = median(
        last - first for found in supervised for first, last in pairwise(found["snapshots"][3:])
    )
    isolated = mean(
        ratio
        for found in supervised
        for ratio in stretches(found["ends"], [step for step in found["snapshots"] if step > SETTLED])
    )
    return (
        f"| {ranks} | {median(map(step_s, alone)) * 1e3:.0f} ms | {interval:.0f} "
        f"| {median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f}) | {isolated:.3f} |"
    )


def stall_row() -> str:
    found = run(1, (*LARGE, 22, 6), ("checkpoint.memory_interval_steps=2",))
    stall, copy, restore = median(found["stalls"][2:]), found["copy"], found["restore"]
    return (
        f"| {found['size'] / 1e9:.2f} GB | {copy:.3f} s | {stall:.3f} s | {stall / copy:.2f} "
        f"| {restore:.3f} s | {restore / copy:.2f} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=220)
    parser.add_argument(
        "--pairs", type=int, default=4, help="pairs of runs in each row; 0 leaves the table out"
    )
    parser.add_argument("--no-write", action="store_true", help="print the tables, leave the document alone")
    options = parser.parse_args()
    command = f"python -P benchmarks/script_snapshots.py --steps {options.steps} --pairs {options.pairs}"
    lines = [
        f"`{command}` on {os.cpu_count()} cores ({platform.machine()}): medians, with the range of the pairs.",
        "",
        "| ranks | step | interval in steps | throughput, supervised / unsupervised | with / without snapshots |",
        "|---|---|---|---|---|",
        *(throughput_row(ranks, options.steps, options.pairs) for ranks in (1, 2) if options.pairs),
        "",
        "| state | plain copy | stall | stall / copy | restore | restore / copy |",
        "|---|---|---|---|---|---|",
        stall_row(),
    ]
    print(text := "\n".join(lines))
    if not options.no_write:
        put("script_snapshots", text)


if __name__ == "__main__":
    main()
