"""What the loop_* programs share. Files in the working directory say where they are killed or held."""

import hashlib
import os
import runpy
import signal
import sys
from pathlib import Path

import torch

OPTIONS = set(sys.argv[1:])
RESUME = sys.argv[-1] if "--resume" in OPTIONS else ""
RANK, SIZE = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
STEPS = 40
torch.set_num_threads(1)
torch.manual_seed(0)


def begins(step):
    if RANK == 0:
        with Path("starts").open("a") as file:
            file.write(f"{step}\n")


def reach(place):
    if RANK == SIZE - 1 and Path(f"kill-{place}").exists():
        Path(f"kill-{place}").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def stepped(step):
    reach(step)
    if Path("gates").exists():
        runpy.run_path("gate.py")["reach"](step)


def ends(parameters):
    data = b"".join(item.detach().numpy().tobytes() for item in parameters)
    Path(f"weights-{RANK}").write_text(hashlib.sha256(data).hexdigest())
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()


def import_deepspeed():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
    deepspeed.init_distributed("gloo")
    return deepspeed
