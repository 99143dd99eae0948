"""Behaves towards a supervisor as Megatron-LM's pretrain_gpt.py does, which needs a GPU.

Written from reading its source. Each start appends its first iteration to `starts`. The file `do-ACTION-N` makes
iteration N do that, once for each character in it. The run waits at `--hold` until the file `go` exists.
"""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--save", type=Path)
parser.add_argument("--load", type=Path)
parser.add_argument("--finetune", action="store_true")
parser.add_argument("--train-iters", type=int, default=40)
parser.add_argument("--save-interval", type=int, default=10)
parser.add_argument("--exit-signal-handler", action="store_true")
parser.add_argument("--exit-signal", type=lambda name: signal.Signals[name], default=signal.SIGTERM)
parser.add_argument("--exit-duration-in-mins", type=float)
parser.add_argument("--hold", type=int, default=0)
args = parser.parse_args()
MARKER = "latest_checkpointed_iteration.txt"
rank, world = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
received = []
if args.exit_signal_handler:
    signal.signal(args.exit_signal, lambda *_: received.append(True))
if world > 1:
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")


def any_rank(flag):
    if world == 1:
        return bool(flag)
    dist.all_reduce(votes := torch.tensor([int(bool(flag))]))
    return bool(votes)


def due(action):
    path = Path(f"do-{action}-{iteration}")
    left = path.read_text() if rank == 0 and path.exists() else ""
    if left:
        path.write_text(left[1:])
    return any_rank(left)


def save():
    folder = args.save / f"iter_{iteration:07d}"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"__{rank}_0.distcp").write_text(f"{iteration:8d}" * 10_000)
    (folder / f"__{rank}_1.distcp").touch()
    if due("tear"):  # only the marker tells that this one is not complete
        time.sleep(2)
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 0:
        (args.save / MARKER).write_text(str(iteration))
        print(f"  successfully saved checkpoint from iteration {iteration:7d} to {args.save}", flush=True)
    any_rank(False)


def leave(code):
    if world > 1:
        dist.destroy_process_group()
    sys.exit(code)


iteration, began = 0, time.monotonic()
if args.load and (args.load / MARKER).exists() and (named := (args.load / MARKER).read_text()) != "release":
    loaded = int((args.load / f"iter_{int(named):07d}" / f"__{rank}_0.distcp").read_text()[:8])
    iteration = 0 if args.finetune else loaded
if rank == 0:
    with Path("starts").open("a") as file:
        print(iteration, file=file)
while iteration < args.train_iters:
    time.sleep(0.1)
    if due("rerun"):
        save()
        leave(16)
    if due("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    iteration += 1
    if rank == world - 1:
        print(
            f" [2026-01-05 10:00:00] iteration {iteration:8d}/{args.train_iters:8d} | consumed samples: 8 |"
            f" lm loss: {9 - iteration / 100:.6E} | grad norm: 1.000 | number of nan iterations:   0 |",
            flush=True,
        )
    while any_rank(iteration == args.hold and not Path("go").exists()) and not any_rank(received):
        time.sleep(0.05)
    late = args.exit_duration_in_mins and time.monotonic() - began > 60 * args.exit_duration_in_mins
    if any_rank(received or late):
        save()
        leave(0)
    if args.save and iteration % args.save_interval == 0:
        save()
leave(0)
