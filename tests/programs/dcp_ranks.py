"""Four ranks under HSDP write snapshots of DCP's format to the folder in argv[1], and load them with DCP's own load."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from ciuic_hook.shared.snapshots.image import Image
from ciuic_hook.shared.snapshots.names import PRIVATE, READS
from ciuic_hook.shared.training.agreement import Ranks
from ciuic_hook.snapshots.dcp_files import DcpFiles, DcpState

dist.init_process_group("gloo")
rank, mesh, cpu = dist.get_rank(), init_device_mesh("cpu", (2, 2)), torch.device("cpu")
files, images = DcpFiles(rank, lambda values: Ranks(rank, 4, "").highest(values, cpu)), {}


def state(number, text=""):
    def sharded(*shape, dtype=torch.float32):
        whole = (torch.arange(torch.Size(shape).numel()).reshape(shape) + number).to(dtype)
        return distribute_tensor(whole, mesh, [Replicate(), Shard(0)])

    tensors = {"uneven": sharded(5, 3), "one row": sharded(1, 4), "half": sharded(4, dtype=torch.bfloat16)}
    plain = {"step": torch.tensor(float(number)), "empty": torch.empty(0), "betas": (0.9, number)}
    return DcpState(model=tensors, **plain, loader={f"rank {rank}": text})


def round_trip(number, text):
    """Each rank loads from a folder that has only the files that it has named."""
    folder, own = (Path(sys.argv[1], f"{number}{suffix}") for suffix in ("", f"-{rank}"))
    found = files.collect(lambda: {"": state(number, text)})[1]
    reads = found.pop(f"{PRIVATE}{rank}-{READS}")[READS]
    for path in (folder, own):
        path.mkdir(exist_ok=True)
    for name, content in found.items():
        image = images.setdefault(name, Image(cpu))
        image.describe(content)
        for target, source in image.fill(os.open(folder / name, os.O_RDWR | os.O_CREAT)):
            target.copy_(source)
    dist.barrier()
    for name in (*reads, ".metadata"):
        (own / name).symlink_to(folder / name)
    dcp.load(loaded := state(0), checkpoint_id=own)
    expected = state(number, text)
    for name, tensor in expected.pop("model").items():
        assert loaded["model"][name].to_local().equal(tensor.to_local())
    assert repr({name: loaded[name] for name in expected}) == repr(expected)
    assert f"__{rank % 2}_0.distcp" in reads
    assert not {f"__{other}_0.distcp" for other in (1 - rank % 2, 2, 3)} & set(reads)
    return dict(files._layouts)


def fail():
    raise KeyError("only here")


first = round_trip(1, "short")
assert round_trip(2, "a little longer") == first
assert round_trip(3, "x" * 5000 * (rank == 2)) != first
given = {"": state(4)}
try:
    files.collect(fail if rank == 1 else lambda: given)
except (KeyError, RuntimeError) as error:
    Path(sys.argv[1], f"error-{rank}").write_text(str(error))
dist.barrier()
os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
