"""Observes a program independently of ciuic, and provokes the faults that need exact timing.

It is the project's own `sitecustomize`, so ciuic's hook has to chain it. Everything goes through the folder that
MATRIX_PROBE names: `steps` gets one line per rank and step; the files `tear-save`, `slow-evaluation`, `kill-STEP`,
`nan-STEP` and `deadlock-STEP` arm a fault.
"""

import importlib.util
import os
import signal
import sys
import time
from pathlib import Path

FOLDER = Path(os.environ.get("MATRIX_PROBE", "."))
STEP_S = 0.25
EVALUATION_S = 60


def rank():
    distributed = sys.modules["torch"].distributed
    return distributed.get_rank() if distributed.is_initialized() else 0


def take(fault):
    """Whether this process is the one that carries out an armed fault."""
    try:
        (FOLDER / fault).rename(FOLDER / f"{fault}.begun")
    except FileNotFoundError:
        return False
    return True


def after_step(optimizer, *_):
    """Adam's own step count is restored with a checkpoint, so it tells where a program really resumed.

    A first step without a learning rate only creates the state that a checkpoint is loaded into.
    """
    step = max((int(state["step"]) for state in optimizer.state.values() if "step" in state), default=0)
    trains = any(group["lr"] for group in optimizer.param_groups) or step > 1
    if step and trains and step != getattr(after_step, "last", None):
        after_step.last = step
        if take(f"kill-{step}"):
            os.kill(os.getpid(), signal.SIGKILL)
        weights = [weight.detach() for group in optimizer.param_groups for weight in group["params"]]
        weights = [weight.to_local() if hasattr(weight, "to_local") else weight for weight in weights]
        if rank() == 1 and take(f"nan-{step}"):
            for weight in weights:
                weight.fill_(float("nan"))
        finite = all(weight.isfinite().all() for weight in weights)
        with (FOLDER / "steps").open("a") as trace:
            trace.write(
                f"{os.getpid()} {rank()} {step} {os.environ.get('SLURMD_NODENAME', '-')} {finite:d}\n"
            )
        time.sleep(STEP_S)
        if (FOLDER / f"deadlock-{step}").exists():
            deadlock(f"deadlock-{step}")


def deadlock(fault):
    """Rank 1 waits in a collective of a new group, and rank 0 in the program's next one."""
    torch = sys.modules["torch"]
    group = torch.distributed.new_group(backend="gloo")
    torch.distributed.barrier(group)  # both have seen the file
    if rank() == 1 and take(fault):
        torch.distributed.all_reduce(torch.zeros(1), group=group)


def instrument(torch):
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def before_forward(module, _):
        if not module.training and not torch.is_grad_enabled() and take("slow-evaluation"):
            time.sleep(EVALUATION_S)  # no output, no CPU, no call that could be counted
            (FOLDER / "slow-evaluation.survived").touch()

    def save(value, target, *arguments, **options):
        original(value, target, *arguments, **options)
        if rank() == 0 and take("tear-save"):
            if isinstance(target, str | os.PathLike):
                os.truncate(target, Path(target).stat().st_size // 2)
            os.kill(os.getpid(), signal.SIGKILL)

    def restore(storage, location):  # Trainer loads onto the rank's device, and torch knows no `cpu:0`
        return storage if location.startswith("cpu:") else None

    torch.serialization.register_package(11, lambda _: None, restore)
    original, torch.save = torch.save, save
    register_optimizer_step_post_hook(after_step)
    torch.nn.modules.module.register_module_forward_pre_hook(before_forward)


def without_gpu(deepspeed):
    """Old Accelerate asks for NCCL. The shared-memory op would bypass torch's collectives, which GPUs use."""
    original = deepspeed.comm.init_distributed
    deepspeed.comm.init_distributed = lambda *_, **options: original(**options | {"dist_backend": "gloo"})
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


def with_tpu(accelerate):
    """run_clm_no_trainer.py compares with a name that Accelerate has dropped."""
    if not hasattr(accelerate.DistributedType, "TPU"):
        accelerate.DistributedType.TPU = "TPU"


class AfterImport:
    def __init__(self, name, action):
        self.name, self.action, self.searching = name, action, False

    def find_spec(self, name, *_):
        if name != self.name or self.searching:
            return None
        self.searching = True
        spec = importlib.util.find_spec(name)
        self.searching = False
        if spec:
            load = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (load(module), self.action(module))
        return spec


if "MATRIX_PROBE" in os.environ:
    ACTIONS = {"torch": instrument, "deepspeed": without_gpu, "accelerate": with_tpu}
    sys.meta_path[:0] = [AfterImport(*item) for item in ACTIONS.items()]
