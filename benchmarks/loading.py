"""Bytes read and CPU time per rank while published weights are loaded under ZeRO 3, beside transformers.

    python -P benchmarks/loading.py [--tries 3] [--ranks 1,2,4,8] [--layers 4] [--no-write]

Each rank has its own uncached copy of the files, as on separate nodes, so that the kernel's count of bytes read from
the disk includes memory maps and read-ahead. TMPDIR must be on a disk.
"""

import argparse
import json
import os
import resource
import shutil
import sys
import tempfile
import time
import zlib
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from benchmarks.document import put

SHAPE = {
    "vocab_size": 16384, "hidden_size": 1024, "moe_intermediate_size": 512, "n_routed_experts": 32,
    "first_k_dense_replace": 0, "num_attention_heads": 8, "num_key_value_heads": 8, "q_lora_rank": 256,
    "kv_lora_rank": 192, "num_mtp_layers": 0,
}  # fmt: skip
ZERO = {
    "train_micro_batch_size_per_gpu": 1,
    "zero_optimization": {"stage": 3},
    "bf16": {"enabled": True},
    "fp16": {"enabled": False},
}
ARMS = (("transformers", "bf16"), ("ciuic", "bf16"), ("ciuic", "FP8"))
BLOCK, SCALE = 128, 2**-6


def write_models(folder: Path, layers: int, copies: int) -> None:
    """The same weights in bf16 and in block FP8."""
    import torch
    from safetensors.torch import save_file

    from ciuic.trainer.modeling.build import build_model, config_class
    from ciuic.trainer.reshape.hub import parts

    config = config_class("deepseek_v3")(**SHAPE, num_hidden_layers=layers)
    plain, quantized = {}, {}
    for name, whole in build_model(config, seed=1).state_dict().items():
        for part, place in parts(name, whole.shape):
            value = (whole[place] / SCALE).to(torch.float8_e4m3fn)
            plain[part] = quantized[part] = value.bfloat16() * SCALE
            if "_proj" in part:
                scales = torch.full([-(-size // BLOCK) for size in value.shape], SCALE)
                quantized |= {part: value, f"{part}_scale_inv": scales}
    for form, tensors in (("bf16", plain), ("FP8", quantized)):
        config.save_pretrained(folder / f"{form}-0")
        save_file(tensors, folder / f"{form}-0" / "model.safetensors", metadata={"format": "pt"})
        for rank in range(1, copies):
            shutil.copytree(folder / f"{form}-0", folder / f"{form}-{rank}")


def load_on_rank(rank: int, size: int, loader: str, models: Path, results: Path) -> None:
    import deepspeed
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM
    from transformers.integrations import HfDeepSpeedConfig

    from ciuic.trainer.modeling.build import build_model
    from ciuic.trainer.modeling.hf_weights import Published
    from ciuic.trainer.runtime.channel import Channel

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
    torch.distributed.init_process_group("gloo", (results / "store").as_uri(), rank=rank, world_size=size)
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    ranks, folder = Channel(rank, size), Path(f"{models}-{rank}")
    with (folder / "model.safetensors").open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    ranks.sums(0)
    blocks, start = resource.getrusage(resource.RUSAGE_SELF).ru_inblock, time.process_time()
    if loader == "ciuic":
        config = AutoConfig.from_pretrained(folder)
        model = build_model(config, seed=1, divided=ZERO, published=Published(folder, ranks))
    else:
        _alive = HfDeepSpeedConfig(ZERO)  # transformers holds only a weak reference
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)
    seconds, blocks = (
        time.process_time() - start,
        resource.getrusage(resource.RUSAGE_SELF).ru_inblock - blocks,
    )
    checksum = 0
    for _, parameter in sorted(model.named_parameters()):
        shard = parameter.ds_tensor[: max(0, parameter.ds_numel - rank * len(parameter.ds_tensor))]
        checksum = zlib.crc32(shard.view(torch.uint8).numpy(), checksum)
    (results / str(rank)).write_text(json.dumps([blocks * 512 / 1e6, seconds, checksum]))
    ranks.sums(0)


def measure(size: int, loader: str, models: Path) -> tuple[float, float, Any]:
    """The most megabytes and CPU seconds of any rank, and the checksums of all shards."""
    from torch.multiprocessing import start_processes

    with tempfile.TemporaryDirectory() as results:
        start_processes(load_on_rank, (size, loader, models, Path(results)), size, start_method="fork")
        found = [json.loads(Path(results, str(rank)).read_text()) for rank in range(size)]
    megabytes, seconds, checksums = zip(*found, strict=True)
    return max(megabytes), max(seconds), checksums


def row(folder: Path, size: int, tries: int) -> str:
    turns = [[measure(size, loader, folder / form) for loader, form in ARMS] for _ in range(tries)]
    if len({checksums for turn in turns for *_, checksums in turn}) > 1:
        raise SystemExit(f"the loaders gave different weights on {size} ranks: {turns}")
    cells = [
        f"{median(each[0] for each in arm):.0f} MB, {median(each[1] for each in arm):.2f} s"
        for arm in zip(*turns, strict=True)
    ]
    return f"| {size} | {' | '.join(cells)} | {median(ours[1] / peer[1] for peer, ours, _ in turns):.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tries", type=int, default=3)
    parser.add_argument("--ranks", default="1,2,4,8")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--no-write", action="store_true", help="leave docs/benchmarks.md unchanged")
    options = parser.parse_args()
    os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    from ciuic.trainer import preload  # noqa: F401 - first: quiet imports, no device claimed

    sizes = [int(size) for size in options.ranks.split(",")]
    with tempfile.TemporaryDirectory() as folder:
        write_models(Path(folder), options.layers, max(sizes))
        plain, fp8 = (Path(folder, f"{form}-0/model.safetensors").stat().st_size for form in ("bf16", "FP8"))
        rows = [row(Path(folder), size, options.tries) for size in sizes]
    method = (
        f"`python -P benchmarks/loading.py --tries {options.tries} --layers {options.layers}` on {os.cpu_count()} "
        f"cores: a V3 model of {plain / 1e6:.0f} MB in bf16 or {fp8 / 1e6:.0f} MB in FP8 is built and loaded under "
        "ZeRO 3 on CPU, beside `from_pretrained`. Each rank has its own uncached copy of the files. Cells are medians "
        "of the busiest rank's disk reads and CPU time. All columns give identical shards."
    )
    head = f"| ranks | {' | '.join(map(', '.join, ARMS))} | CPU time in bf16, ciuic / transformers |"
    text = "\n".join([method, "", head, "|---|---|---|---|---|", *rows])
    print(text)
    if not options.no_write:
        put("loading", text)


if __name__ == "__main__":
    main()
