"""One micro-batch size tried for real: two optimizer steps of the run's own model, in a process that may die of it.

    python -P -m ciuic.trainer.batch.trial CONFIG MICRO_BATCH MEMORY_BYTES     # rank and size from torchrun's variables

With a WORLD_SIZE above 1 and no MASTER_ADDR, this process stands for all ranks of the recipe.
Rank 0 prints one line of JSON: {"peak": bytes, "tokens_per_s": of all ranks}. Exit code 9: out of memory.
"""

import json
import os
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ciuic import config as configuration
from ciuic.config import RunConfig
from ciuic.trainer.runtime.config import wanted_accelerator
from ciuic.trainer.runtime.errors import NoMemoryError, TrainerError
from ciuic_hook.shared.proc import read_sizes

NO_MEMORY = 9
_MICRO_STEPS = 2  # the second adds to gradients that the first has left: that is when a step needs most
# The last two: oneDNN has no room for its kernel, the kernel none for a thread's stack.
_WORDS = (
    "out of memory",
    "can't allocate memory",
    "bad allocation",
    "bad_alloc",
    "could not create a primitive",
    "Resource temporarily unavailable",
)


def main(arguments: Sequence[str]) -> int:
    """Try; returns the exit code."""
    path, size, limit = Path(arguments[0]), int(arguments[1]), int(arguments[2])
    ranks = int(os.environ["WORLD_SIZE"])
    alone = ranks > 1 and "MASTER_ADDR" not in os.environ
    one_node = [] if alone else ["job.nodes=1", f"job.ranks_per_node={ranks}"]
    config = configuration.load(path, [*one_node, *_overrides(size, ranks=ranks)])
    os.environ.setdefault("DS_ACCELERATOR", wanted_accelerator(config))
    from ciuic.trainer import preload  # noqa: F401 - torch and DeepSpeed, set up as for training

    try:
        found = _measured(config, limit, alone=alone)
    except TrainerError as error:
        print(error, file=sys.stderr)  # noqa: T201
        return int(error.code)
    except (NoMemoryError, RuntimeError, MemoryError) as error:  # the model alone may be too much
        if not isinstance(error, MemoryError) and not any(words in str(error) for words in _WORDS):
            raise
        return NO_MEMORY
    if os.environ["RANK"] == "0":
        print(json.dumps(found))  # noqa: T201
    return 0


def _overrides(size: int, *, ranks: int) -> list[str]:
    return [
        "batch.adaptive=off",
        "batch.lr_rule=none",
        "batch.max_micro_batch_size=0",
        f"batch.micro_batch_size={size}",
        f"batch.global_batch_size={size * ranks * _MICRO_STEPS}",
    ]


def _limit_memory(limit: int) -> None:
    """Let this process take so many bytes, what is resident now included.

    The kernel's limit also counts address space that is reserved and never touched, so it must not count here.
    """
    sizes = read_sizes("/proc/self/status")
    allowed = sizes["VmData"] + max(0, limit - sizes["VmRSS"])
    resource.setrlimit(resource.RLIMIT_DATA, (allowed, allowed))


def _model(config: RunConfig, shape: Any, settings: dict[str, Any], *, alone: bool) -> Any:
    from ciuic.trainer.batch.stand_in import fill_shards
    from ciuic.trainer.modeling.build import build_model
    from ciuic.trainer.modeling.precision import in_precision
    from ciuic.trainer.modeling.tuning import compiled, thrifty

    divided = settings if config.deepspeed.zero_stage == 3 else None
    shards_only = alone and divided is not None
    model = build_model(shape, seed=config.run.seed, divided=divided, filled=not shards_only)
    if shards_only:
        fill_shards(model, config.model.initializer_range)
    model = in_precision(thrifty(model, config.memory), config.precision)
    return compiled(model, wanted=config.model.compile_layers)


def _measured(config: RunConfig, limit: int, *, alone: bool) -> dict[str, Any]:
    """Peak memory and speed of this many samples at once; the first step allocates, the second is timed."""
    import torch

    from ciuic.formats.data.sampling import Sampler
    from ciuic.trainer.assembly import plan
    from ciuic.trainer.batch.clock import NoClock
    from ciuic.trainer.batch.plan import configured
    from ciuic.trainer.batch.stand_in import StandIn
    from ciuic.trainer.data.batches import Batches
    from ciuic.trainer.data.corpora import is_packed
    from ciuic.trainer.engine import build_engine
    from ciuic.trainer.modeling.attention import preferred_kernels
    from ciuic.trainer.modeling.moe_balance import Routers
    from ciuic.trainer.modeling.sparse_indexer import Indexers
    from ciuic.trainer.modeling.varlen import use_varlen
    from ciuic.trainer.optim.grad_clip import UpdateMonitor
    from ciuic.trainer.optim.param_groups import Layout
    from ciuic.trainer.runtime.distributed import Ranks
    from ciuic.trainer.runtime.worker import worker_from_environment
    from ciuic.trainer.step import Instruments, StepRequests, take_step
    from ciuic_progress import NullPage

    with tempfile.TemporaryDirectory() as nowhere:
        worker = worker_from_environment(os.environ, Path(nowhere))
        given = plan(config, worker.run, ranks=worker.world_size)
        accelerator = wanted_accelerator(config)
        ranks = (
            StandIn(worker, accelerator=accelerator)
            if alone
            else Ranks(worker, accelerator=accelerator, timeout_s=config.deepspeed.timeout_s, patience_s=60)
        )
    if accelerator == "cpu" and limit:
        _limit_memory(limit)
    model = _model(config, given.shape, given.settings, alone=alone)
    watch = UpdateMonitor()
    layout = Layout.BY_MATRIX if config.optimizer.name == "muon" else Layout.BY_LAYER
    engine = build_engine(config, given.settings, model, layout, watch)
    if is_packed(given.reader):
        use_varlen(engine.module, engine.device)
    data = Batches(
        given.reader, Sampler(samples=given.reader.samples, seed=0), rank=worker.rank, device=ranks.device
    )
    cut = configured(config.batch, worker.world_size)
    instruments = Instruments(
        page=NullPage(),
        watch=watch,
        clock=NoClock(),
        routers=Routers(engine.module, config.model, ranks.device),
        indexers=Indexers(engine.module, config.model),
        ahead_weight=config.model.mtp_loss_weight,
    )
    wishes = StepRequests(stop=False, save=False, redo=False)
    for step in range(2):
        window, started = data.window(step * cut.global_batch, cut).fully_supervised(), time.perf_counter()
        with preferred_kernels(ranks.device):
            outcome = take_step(engine, window, ranks, instruments, step=step, wishes=wishes)
        seconds = time.perf_counter() - started
    if accelerator == "cuda":
        peak = torch.cuda.max_memory_reserved()
    else:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {"peak": max(ranks.gather(peak)), "tokens_per_s": round(outcome.tokens / seconds, 1)}


if __name__ == "__main__":
    code = main(sys.argv[1:])
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # a rank that ran out of memory leaves the others in a collective: no orderly end
