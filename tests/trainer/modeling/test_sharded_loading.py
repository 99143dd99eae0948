"""Under ZeRO 3 each rank reads its own part of published weights, and all ranks report one rank's failure."""

from itertools import pairwise

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from ciuic.states import ExitCode
from ciuic.trainer.modeling.hf_weights import Published
from ciuic.trainer.runtime.errors import ConfigError
from tests.matrix import cases
from tests.trainer.modeling.test_later_families import V4
from tests.trainer.modeling.test_published_models import built, change_config, theirs
from tests.trainer.reshape.test_hub import in_fp8
from tests.trainer.tiny_published import model_folder

pytestmark = pytest.mark.train

BLOCK = 12  # divides hardly any dimension
SHORT = {
    "run": {"steps": 1, "seed": 1},
    "data": {"evaluate_interval_steps": 0},
    "batch": {"global_batch_size": 12, "micro_batch_size": 1, "sequence_length": 16},
}
# Stores the weights as the engine gets them, and the bytes of tensors that this rank has read.
RECORD = """
import os, deepspeed, torch, ciuic.trainer.modeling.weight_files as files
initialize, read, sizes = deepspeed.initialize, files._read, []
def counted(*given):
    value = read(*given)
    sizes.append(value.nbytes)
    return value
def recorded(*, model, **named):
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        state = {name: value.cpu().clone() for name, value in model.state_dict().items()}
    torch.save((state, sum(sizes)), f"{os.environ['CIUIC_RUN_DIR']}/loaded-{os.environ['RANK']}")
    return initialize(model=model, **named)
deepspeed.initialize, files._read = recorded, counted
"""
# Rank 1 has its own copy of the folder, which is damaged before or after it is opened.
DAMAGE = """
import os, shutil, torch, ciuic.trainer.assembly as assembly
from safetensors.torch import save_file
def damaging(load):
    def damaged(folder, *given):
        path = shutil.copytree(folder, folder.with_name("copy")) / "model.safetensors"
        {before}
        found = load(path.parent, *given)
        {after}
        return found
    return damaged
if os.environ["RANK"] == "1":
    assembly.Published, assembly.load_weights = damaging(assembly.Published), damaging(assembly.load_weights)
"""


def quantized(folder, **settings):
    """Write a V3 model in block FP8. Returns what transformers loads from its dequantized copy."""
    for path in model_folder(folder, "deepseek_v3", **settings).glob("tokenizer*"):
        path.unlink()
    in_fp8(folder, BLOCK)
    tensors = {name: value.clone() for name, value in load_file(folder / "model.safetensors").items()}
    tensors.setdefault("lm_head.weight", tensors["model.embed_tokens.weight"].clone())
    save_file(tensors, folder / "model.safetensors")
    for name in [name for name in tensors if f"{name}_scale_inv" in tensors]:
        scale, value = torch.kron(tensors.pop(f"{name}_scale_inv"), torch.ones(BLOCK, BLOCK)), tensors[name]
        tensors[name] = value.float() * scale[: value.shape[0], : value.shape[1]]
    plain = model_folder(folder.with_name("plain"), "deepseek_v3", **settings)
    save_file(tensors, plain / "model.safetensors", metadata={"format": "pt"})
    return theirs(plain).state_dict()


@pytest.mark.parametrize("form", ["safetensors", "bin"])
def test_any_range_of_a_weight_is_read_exactly_and_without_other_rows(tmp_path, form):
    folder = tmp_path / "model"
    wanted = quantized(folder)
    if form == "bin":
        tensors = load_file(folder / "model.safetensors")
        torch.save({name: value.clone() for name, value in tensors.items()}, folder / "pytorch_model.bin")
        (folder / "model.safetensors").unlink()
    published = Published(folder)
    for name, value in wanted.items():
        size = value.numel() // 7 + 1
        for start, stop in pairwise(range(0, 9 * size, size)):  # the last lies beyond the end
            found = torch.full_like(value, torch.nan)
            published.fill(name, found, range(start, stop))
            assert torch.equal(found.flatten()[start:stop], value.flatten()[start:stop]), name
            assert found.isfinite().sum() < size + 2 * value.shape[-1]


def test_unusable_scales_and_types_are_refused(tmp_path):
    folder = tmp_path / "model"
    quantized(folder)
    change_config(folder, quantization_config={"quant_method": "fp8", "weight_block_size": [4, BLOCK]})
    with pytest.raises(ConfigError, match="do not match weight_block_size"):
        built(init_from=str(folder))
    save_file({"odd": torch.ones(2, dtype=torch.bool)}, folder / "more.safetensors")
    with pytest.raises(ConfigError, match="weights of type BOOL"):
        Published(folder).fill("odd", torch.empty(2))


LAYOUTS = {
    "tied": (3, {}),
    "experts": (2, {"expert_parallel": 2}),
    "offload": (2, {"offload_param": True}),
    "secondary-shards": (4, {"inline": {"zero_optimization": {"zero_hpz_partition_size": 2}}}),
    "new-mtp-layer": (2, {}),
}


@pytest.mark.parametrize("layout", cases(LAYOUTS, default=["tied"]))
def test_ranks_read_their_parts_of_the_exact_weights(gpu_bench, tmp_path, layout):
    folder, (ranks, zero) = tmp_path / "model", LAYOUTS[layout]
    wanted = quantized(folder, tie_word_embeddings=layout == "tied")
    shape = {"init_from": str(folder), "mtp_loss_weight": 0.1 * (layout == "new-mtp-layer")}
    wanted = built(**shape)[1].state_dict() | wanted
    run = gpu_bench(**SHORT, world_size=ranks, shape=shape, deepspeed={"zero_stage": 3, **zero})
    run.train(CIUIC_TEST_BEFORE=RECORD)
    whole = sum(value.nbytes for value in load_file(folder / "model.safetensors").values())
    whole += wanted["lm_head.weight"].nbytes * (layout == "tied")  # read once more, to compare the two copies
    for rank in range(ranks):
        state, size = torch.load(run.run.path / f"loaded-{rank}")
        assert state.keys() == wanted.keys()
        for name, value in state.items():
            assert torch.equal(value, wanted[name].to(value.dtype)), name
        assert size / whole == pytest.approx(1 / ranks + (layout == "secondary-shards") / 2, rel=0.1)


CUT, EXTRA = "os.truncate(path, 9000)", "save_file({'x': torch.ones(1)}, path.with_name('x.safetensors'))"
FAULTS = {
    "missing": ("path.unlink()", "", ExitCode.CONFIG, "every node must be able to read"),
    "different": (EXTRA, "", ExitCode.CONFIG, "other tensors than on rank 0"),
    "vanishes": ("", "path.unlink()", ExitCode.FAILED, "model.safetensors cannot be read"),
    "shrinks": ("", CUT, ExitCode.FAILED, "model.safetensors became shorter"),
    "v4": (CUT, "", ExitCode.CONFIG, "cannot be loaded"),
}


@pytest.mark.parametrize(
    ("fault", "stage"),
    cases([*((fault, 3) for fault in FAULTS), ("missing", 1), ("shrinks", 2)], default=[("vanishes", 3)]),
)
def test_all_ranks_name_the_rank_that_cannot_read(bench, tmp_path, fault, stage):
    folder, (before, after, code, words) = tmp_path / "model", FAULTS[fault]
    if fault == "v4":
        AutoModelForCausalLM.from_config(AutoConfig.for_model(**V4)).save_pretrained(folder)
    else:
        quantized(folder)
    run = bench(**SHORT, shape={"init_from": str(folder)}, deepspeed={"zero_stage": stage})
    generation = run.start(CIUIC_TEST_BEFORE=DAMAGE.format(before=before, after=after))
    assert generation.codes() == [code, code], generation.text()
    assert generation.text().count("rank 1 on ") == generation.text().count(words) == 2
