"""The communicators of one generation: torch's process group, DeepSpeed's wrapper, and channels for agreements."""

from datetime import timedelta

import deepspeed
import torch
import torch.distributed as dist

from ciuic.trainer.runtime.channel import LEAST_TIMEOUT, Channel
from ciuic.trainer.runtime.errors import ConfigError
from ciuic.trainer.runtime.rendezvous import meet
from ciuic.trainer.runtime.worker import Worker, complete_environment


class Ranks(Channel):
    """All ranks of this generation. `beside` is a channel for the one thread that works beside the training loop."""

    def __init__(self, worker: Worker, *, accelerator: str, timeout_s: int, patience_s: float) -> None:
        """Connect. Blocks until every rank is there, `patience_s` at most under an agent.

        A generation has a store of its own on a port of its own: torch's store and Gloo's full mesh do not survive
        a second generation.

        Raises:
            ConfigError: the device that the run asks for is not there.
            RendezvousError: the ranks did not find each other.
        """
        complete_environment(worker)
        cuda = accelerator == "cuda"
        _check_device(accelerator)
        if cuda:
            torch.cuda.set_device(worker.local_rank)
        self.device = torch.device("cuda", worker.local_rank) if cuda else torch.device("cpu")
        backend = "nccl" if cuda else "gloo"
        timeout = timedelta(seconds=timeout_s)
        _set_default_timeout(timeout)
        if worker.world_size == 1:
            dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
        elif worker.supervised:
            dist.init_process_group(
                backend,
                store=meet(worker, patience_s=min(patience_s, timeout_s), timeout=timeout),
                rank=worker.rank,
                world_size=worker.world_size,
                timeout=timeout,
            )
        else:  # torchrun has a store of its own, which the variables describe
            dist.init_process_group(backend, timeout=timeout)
        deepspeed.init_distributed(dist_backend=backend, auto_mpi_discovery=False, timeout=timeout)
        super().__init__(worker.rank, worker.world_size, max(timeout, LEAST_TIMEOUT))
        self.beside = Channel(worker.rank, worker.world_size, max(timeout, LEAST_TIMEOUT))
        self.beside_hangs = False  # the thread cannot be waited for: its communicator must not be taken away

    def leave(self) -> None:
        """Wait for the others and close. Without it about one exit in six ends in SIGABRT."""
        self.sums(0)
        if not self.beside_hangs:
            dist.destroy_process_group()


def _set_default_timeout(timeout: timedelta) -> None:
    """Give this timeout to every process group that is created without one.

    DeepSpeed creates its groups (a copy of the world, expert groups, device meshes) that way and has no setting for
    it. torch does not pass the world's timeout on to them, but reads these two names each time.
    """
    for name in ("default_pg_timeout", "default_pg_nccl_timeout"):
        setattr(dist.distributed_c10d, name, timeout)


def _check_device(accelerator: str) -> None:
    found = deepspeed.get_accelerator().device_name()
    if found != accelerator:
        raise ConfigError(
            f"[job] gpus_per_node asks for {accelerator}, DeepSpeed was set up for {found} (DS_ACCELERATOR); "
            f"CUDA is {'there' if torch.cuda.is_available() else 'not available'}"
        )
