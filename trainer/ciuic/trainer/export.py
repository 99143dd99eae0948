"""A checkpoint to the form of Hugging Face. Runs by itself: `python -P -m ciuic.trainer.export RUN_DIR …`.

Needs no rank and no engine; reads whatever number of ranks and ZeRO stage wrote the checkpoint.
"""

import argparse
import json
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ciuic.messages import Message, join, localize
from ciuic.system.errors import located, plainly

if __name__ == "__main__":
    from ciuic.trainer import preload  # noqa: F401 - first: quiet imports, and no device claimed

from dataclasses import asdict

import torch

from ciuic import config as configuration
from ciuic.config.models.folder import TOKENIZER_FILES
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Bounds, Checkpoint
from ciuic.formats.inference_files import inference_files
from ciuic.formats.layout import RunDir
from ciuic.system import files
from ciuic.trainer.modeling.build import config_class, model_class
from ciuic.trainer.optim.param_groups import Layout, counted_by
from ciuic.trainer.reshape.change import compare
from ciuic.trainer.reshape.hub import hub_tensors, sync_all, write_weights
from ciuic.trainer.reshape.serving import serving_settings, serving_tensors
from ciuic.trainer.reshape.stored import Stored, open_stored
from ciuic.trainer.runtime.errors import ReadError, TrainerError
from ciuic.trainer.runtime.safe_load import UnsafeFileError, safe_load

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}
_NEWEST = 1 << 62


class ExportError(TrainerError):
    """Nothing was exported; the message says why."""


@dataclass(frozen=True, kw_only=True)
class Exported:
    """What was written where."""

    step: int
    path: Path
    bytes: int
    tokenizer: tuple[str, ...]


def export(run: RunDir, *, step: int, target: Path | None, dtype: str) -> Exported:
    """Write the newest valid checkpoint (or that of `step`, -1: newest) to `target`, whole or not at all.

    Raises:
        ExportError: there is no such checkpoint, or `target` exists.
        ReadError: the checkpoint is not what it should be.
    """
    found = _checkpoint(run, step)
    what = found.manifest
    assert what is not None
    place = target or run.exports / f"step-{found.step:09d}-{dtype}"
    if place.exists():
        raise ExportError(Message("export.exists", place=place))
    if not (found.path / "rank-00000.pt").exists():
        raise ExportError(Message("export.custom_script", path=found.path))
    try:
        own: dict[str, Any] = safe_load(found.path / "rank-00000.pt", map_location="cpu")
    except UnsafeFileError as error:
        raise ReadError(str(error)) from error
    layout = Layout(own.get("groups", Layout.BY_DECAY))
    stored = open_stored(found.path, ranks=what.world_size, order=lambda d: counted_by(d, layout))
    settings = _settings(own, stored)
    settings["dtype"] = settings["torch_dtype"] = str(DTYPES[dtype]).removeprefix("torch.")
    place.parent.mkdir(parents=True, exist_ok=True)
    lock = files.FileLock(place.with_name(f".{place.name}.lock"))
    if not lock.acquire():
        raise ExportError(Message("export.locked", place=place))
    aside = place.with_name(f".{place.name}.partial")
    shutil.rmtree(aside, ignore_errors=True)  # of one that was killed
    try:
        aside.mkdir()
        size = write_weights(aside, serving_tensors(hub_tensors(stored, DTYPES[dtype]), settings))
        tokenizer, extra = _write_inference_files(run, settings, aside)
        (aside / "config.json").write_text(json.dumps(settings | extra, indent=1) + "\n")
        sync_all(aside)
        aside.rename(place)
    except BaseException:
        shutil.rmtree(aside, ignore_errors=True)
        raise
    finally:
        lock.path.unlink(missing_ok=True)
        lock.release()
    files.sync_directory(place.parent)
    return Exported(step=found.step, path=place, bytes=size, tokenizer=tokenizer)


def _checkpoint(run: RunDir, step: int) -> Checkpoint:
    reasons: list[str] = []

    def skipped(checkpoint: Checkpoint) -> None:
        reasons.append(located(checkpoint.path.name, checkpoint.reason))

    bounds = Bounds() if step < 0 else Bounds(min_step=step, max_step=step)
    found = next(
        manifest.candidates(run, before=(_NEWEST, 1), bounds=bounds, deep=True, skipped=skipped), None
    )
    if found is None and not manifest.directories(run) and _runs_a_script(run):
        raise ExportError(Message("export.runs_a_script", run=run.run_id))
    if found is None:
        problem = Message(
            "export.no_checkpoint" if step < 0 else "export.no_such_step", run=run.run_id, step=step
        )
        raise ExportError(join([problem, *reasons]))
    return found


def _runs_a_script(run: RunDir) -> bool:
    try:
        return bool(configuration.read_resolved(run.config).job.command)
    except configuration.ConfigError:
        return False


def _settings(own: dict[str, Any], stored: Stored) -> dict[str, Any]:
    """config.json of the model that wrote the checkpoint, checked against its parameters."""
    if "architecture" not in own:
        raise ExportError(Message("export.no_architecture"))
    config = config_class(own["architecture"]["model_type"]).from_dict(own["architecture"])
    ahead = any(name.startswith(f"model.layers.{config.num_hidden_layers}.") for name in stored.shapes)
    if config.model_type == "deepseek_v3":
        config.num_mtp_layers = int(ahead)  # checkpoints of older versions say one, and have none
    kind = model_class(config.model_type, ahead=ahead)
    with torch.device("meta"):
        model = kind(config)
    change = compare(stored.shapes, {name: tuple(p.shape) for name, p in model.named_parameters()})
    if not change.none:
        raise ReadError(Message("export.model_mismatch", why=change.sentence()))
    settings = serving_settings(config.to_dict())
    for key in ("_name_or_path", "auto_map"):  # the publisher's Python files are not exported
        settings.pop(key, None)
    if "num_nextn_predict_layers" in settings:
        settings["num_nextn_predict_layers"] = int(ahead)
    settings |= _legacy_rope(settings.get("rope_parameters") or {})
    return settings | {"architectures": [model_class(config.model_type).__name__], "use_cache": True}


def _legacy_rope(rope: dict[str, Any]) -> dict[str, Any]:
    """The rotary settings under their names in transformers 4, which would silently use its defaults without them."""
    if "rope_theta" not in rope:
        return {}
    scaling = {key: value for key, value in rope.items() if key != "rope_theta"}
    scaled = rope.get("rope_type", "default") != "default"
    return {"rope_theta": rope["rope_theta"]} | ({"rope_scaling": scaling} if scaled else {})


def _write_inference_files(
    run: RunDir, settings: dict[str, Any], target: Path
) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Write tokenizer and generation config. Returns the tokenizer's files, if any, and its ids for config.json."""
    try:
        found = inference_files(run, settings)
    except ValueError as error:
        raise ExportError(Message("export.tokenizer_unreadable", error=error)) from error
    for name, content in found.files.items():
        (target / name).write_bytes(content)
    has_tokenizer = any(name in TOKENIZER_FILES for name in found.files)
    return tuple(found.files) if has_tokenizer else (), dict(found.token_ids)


def main(arguments: Sequence[str] | None = None) -> int:
    """The command line; prints one JSON line about what was written. Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -P -m ciuic.trainer.export", description="Export to Hugging Face format."
    )
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--step", type=int, default=-1)
    parser.add_argument("--out", type=Path, default=None)
    parser.add_argument("--dtype", choices=sorted(DTYPES), default="bf16")
    given = parser.parse_args(arguments)
    try:
        done = export(RunDir(path=given.run_dir), step=given.step, target=given.out, dtype=given.dtype)
    except (TrainerError, OSError, configuration.ConfigError) as error:
        print(localize(located("export", plainly(error))), file=sys.stderr)  # noqa: T201
        return 1
    facts = {"version": 1, **asdict(done), "path": str(done.path)}
    print(json.dumps(facts, ensure_ascii=False))  # noqa: T201
    return 0


if __name__ == "__main__":
    sys.exit(main())
