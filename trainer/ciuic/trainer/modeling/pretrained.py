"""The start from Hugging Face weights: read once, at the first start of a run, and recorded in the run directory.

`start/` in the run directory keeps config.json and the tokenizer's files, so that later starts and the export need
nothing but the run directory.
"""

import logging
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors import SafetensorError

from ciuic.config.models.folder import CONFIG, GENERATION_CONFIG, TOKENIZER_FILES, read_object, weight_files
from ciuic.config.pretrained import config_file, differences, shape_in
from ciuic.config.sections.data import Data
from ciuic.config.sections.model import Model
from ciuic.formats.inference_files import keep_data_tokenizer
from ciuic.formats.layout import RunDir
from ciuic.system import files
from ciuic.trainer.modeling.build import implementations, model_class
from ciuic.trainer.runtime.errors import ConfigError

log = logging.getLogger(__name__)

_TOKENIZER = (*TOKENIZER_FILES, GENERATION_CONFIG)
_RECORD = "start.json"


def start_settings(run: RunDir, shape: Model) -> dict[str, Any] | None:
    """The config.json that the run started from, None when it started from none.

    Raises:
        ConfigError: it is neither in the run directory nor where `init_from` says, or [model] says otherwise.
    """
    if not shape.init_from and not shape.hf_config:
        return None
    for path in (run.start / CONFIG, config_file(shape)):
        try:
            found = read_object(path)
        except FileNotFoundError:
            continue
        except (OSError, ValueError) as error:
            raise ConfigError(f"[model] {path} cannot be read: {error}") from error
        taken, problems = shape_in(found)
        if problems := problems or differences(shape, taken):
            raise ConfigError("; ".join(problems))
        return found
    raise ConfigError(
        f"[model] {config_file(shape)} is not there; the model folder (for a hub name, HF_HOME) must be on storage that all nodes share"
    )


def load_weights(directory: Path, config: Any) -> torch.nn.Module:
    """DeepSeek-V4 with the weights of this directory, in float32, by transformers' own loading.

    Raises:
        ConfigError: they do not fill this network.
    """
    kind = model_class(config.model_type)
    transformers.utils.logging.disable_progress_bar()  # of every rank, into one log
    try:
        model, told = kind.from_pretrained(
            directory,
            config=config,
            dtype=torch.float32,
            **implementations(config.model_type),
            local_files_only=True,
            output_loading_info=True,
        )
    except (OSError, ValueError, RuntimeError, SafetensorError) as error:
        raise ConfigError(f"[model] init_from: {directory} cannot be loaded: {error}") from error
    wrong = sorted({*told["missing_keys"], *(key[0] for key in told["mismatched_keys"])})
    if wrong:
        raise ConfigError(
            f"[model] init_from: {directory} lacks {len(wrong)} of the network's tensors or has them in another size: "
            f"{', '.join(wrong[:6])}"
        )
    left = sorted(told["unexpected_keys"])
    if left:
        log.warning("%s: %d tensors are not used by the model: %s", directory, len(left), ", ".join(left[:6]))
    log.info("starting from the weights in %s", directory)
    model.train()
    found: torch.nn.Module = model
    return found


def record_start(run: RunDir, shape: Model, data: Data | None = None) -> None:
    """Keep what later starts and the export need of the weights' directory, and what it was. Harmless when repeated."""
    source = config_file(shape).parent
    run.start.mkdir(exist_ok=True)
    try:
        if data is not None:
            keep_data_tokenizer(run, data)
    except OSError as error:  # no reason not to train: the export then reads the data itself
        log.warning("the data's tokenizer was not copied into the run directory: %s", error)
    if shape.hf_config:
        files.create_file(run.start / CONFIG, Path(shape.hf_config).read_bytes())
        return
    for name in (*_TOKENIZER, CONFIG):
        content = files.read_bytes(source / name)
        if content is not None:
            files.create_file(run.start / name, content)
    weights = {path.name: path.stat().st_size for path in weight_files(source) if path.exists()}
    files.create_json(run.start / _RECORD, {"version": 1, "path": str(source), "weights": weights})
