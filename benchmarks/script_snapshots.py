"""What snapshots cost a stock Trainer script: python -P benchmarks/script_snapshots.py [--no-write]"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.document import put
from benchmarks.runs import CIUIC
from ciuic.config.sections.alerts import Alerts

# The script's last lines only time the hook, if there is one. Arguments: hidden size, layers, steps, and the step of its death.
# On several ranks it uses FSDP2.
PROGRAM = """
import json, os, signal, sys, time
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

hidden, layers, steps, death = map(int, sys.argv[1:])
found = {"stalls": [], "restore": 0.0, "fingerprints": [], "checks": []}


class Clock(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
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


if hook := sys.modules.get("ciuic_hook.resume.coordinator"):
    writer = sys.modules["ciuic_hook.shared.snapshots.writer"]
    writer.has_free_core, writer._BUFFERS_WAIT_S = lambda _: False, 60  # so that the stall is the whole copy
    take = hook.SnapshotTaker._take

    def stalled(taker, step, started, *files):  # `started` precedes the reading of the state
        take(taker, step, started, *files)
        found["stalls"].append(time.perf_counter() - started)

    hook.SnapshotTaker._take = stalled
    for owner, name in ((hook.SnapshotLoader, "open"), (Trainer, "_load_from_checkpoint"), (Trainer, "_load_optimizer_and_scheduler")):
        timed(owner, name, lambda seconds: found.update(restore=found["restore"] + seconds))
    timed(hook.Checker, "files", found["fingerprints"].append)
    for name in ("loaded", "begin", "restore", "conclude"):
        timed(hook.Checker, name, found["checks"].append)

fsdp = {}
if os.environ["WORLD_SIZE"] != "1":  # Accelerate offers FSDP only on accelerators
    import accelerate

    def offer_on_cpu(state, *args, fsdp_plugin=None, plain=accelerate.state.AcceleratorState.__init__, **kwargs):
        plain(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = accelerate.PartialState().distributed_type = accelerate.DistributedType.FSDP

    accelerate.state.AcceleratorState.__init__ = offer_on_cpu
    fsdp = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}

torch.manual_seed(0)
config = LlamaConfig(vocab_size=512, hidden_size=hidden, intermediate_size=4 * hidden, num_hidden_layers=layers, num_attention_heads=4)
model = LlamaForCausalLM(config)
data = [{"input_ids": row, "labels": row} for row in torch.randint(512, (8192, 16))]
arguments = TrainingArguments(
    "out", max_steps=steps, save_steps=100, save_total_limit=1, per_device_train_batch_size=4, logging_steps=10, use_cpu=True,
    ddp_backend="gloo", report_to=[], **fsdp,
)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Clock()])
trainer.train()
if trainer.is_world_process_zero():
    found["size"] = 3 * sum(item.nbytes for item in model.parameters()) // arguments.world_size
    source, target = torch.ones(2, found["size"] // 4)
    copies = []
    for _ in range(5):
        began = time.perf_counter()
        target.copy_(source)
        copies.append(time.perf_counter() - began)
    json.dump({**found, "copy": sorted(copies)[2]}, open("figures.json", "w"))
"""


def run(arguments: tuple[int, ...], settings: tuple[str, ...], ranks: int = 1) -> dict:
    """The script's figures."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    for name in Alerts().secrets:
        environment.pop(name, None)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(PROGRAM)
        torchrun = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            f"--nproc_per_node={ranks}",
        ]
        options = ["--executor", "local", "--root", "runs", *(f"--set={item}" for item in settings)]
        commands = [
            [*CIUIC, "run", *options, "--", *torchrun, "train.py", *map(str, arguments)],
            [*CIUIC, "supervise", "--root", "runs", "--until-done"],
        ]
        for command in commands:
            done = subprocess.run(
                command, cwd=folder, env=environment, capture_output=True, text=True, check=False
            )
            if done.returncode:
                raise SystemExit(done.stdout[-2000:] + done.stderr[-2000:])
        return json.loads(Path(folder, "figures.json").read_text())


def stall_row(hidden: int, layers: int, ranks: int = 1) -> str:
    found = run((hidden, layers, 22, 6), ("checkpoint.memory_interval_steps=2",), ranks)
    sharding = f", FSDP2 on each of {ranks} ranks" if ranks > 1 else ""
    stall, copy, restore = median(found["stalls"][2:]), found["copy"], found["restore"]
    fingerprint, check = median(found["fingerprints"][2:]), sum(found["checks"])
    return (
        f"| {found['size'] / 1e9:.2f} GB, {layers} layers{sharding} | {copy:.3f} s | {stall:.3f} s | {stall / copy:.2f} "
        f"| {restore:.3f} s | {restore / copy:.2f} | {fingerprint / (stall - fingerprint):.1%} | {check / restore:.1%} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--no-write", action="store_true", help="print the tables, leave the document alone")
    options = parser.parse_args()
    lines = [
        f"`python -P benchmarks/script_snapshots.py` on {os.cpu_count()} cores ({platform.machine()}): medians.",
        "",
        "| state | plain copy | stall | stall / copy | restore | restore / copy | fingerprint adds to the stall | check adds to the restore |",
        "|---|---|---|---|---|---|---|---|",
        stall_row(1024, 5),
        stall_row(416, 30),
        stall_row(1024, 5, ranks=2),
    ]
    print(text := "\n".join(lines))
    if not options.no_write:
        put("script_snapshots", text)


if __name__ == "__main__":
    main()
