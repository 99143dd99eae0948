"""`ciuic export`: a checkpoint in Hugging Face format. The training program writes it; it is started by name."""

import json
import os
import subprocess
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.options import Lang, exit_on, require_modules
from ciuic.cli.supervision.common import Json, NameOrNewest, Where
from ciuic.messages import text
from ciuic.system.installation import TRAINER_MODULES, module_command


class Dtype(StrEnum):
    """Formats of exported weights."""

    BF16 = "bf16"
    FP16 = "fp16"
    FP32 = "fp32"


def export(
    run: NameOrNewest = "",
    root: Where = None,
    step: Annotated[int, typer.Option(help="Step of the checkpoint; -1 is the newest valid one.")] = -1,
    out: Annotated[
        Path | None, typer.Option(help="Output directory, which must not exist. Default: RUN/exports/step-…")
    ] = None,
    dtype: Annotated[Dtype, typer.Option(help="Format of the weights.")] = Dtype.BF16,
    as_json: Json = False,
    lang: Lang = "",
) -> None:
    """Export a checkpoint in Hugging Face format.

    The result loads with `AutoModelForCausalLM.from_pretrained`.
    """
    require_modules(*TRAINER_MODULES)
    from ciuic.formats.journal.file import JournalReader
    from ciuic.formats.journal.replay import fold
    from ciuic.messages.language import language
    from ciuic.supervisor.adapters.runs import NoSuchRunError, find_newest, root_of
    from ciuic.supervisor.core.model.replay import unrepaired
    from ciuic.supervisor.view.outputs import ExportOutput

    with exit_on(NoSuchRunError, command="export"):
        found = find_newest(root_of(root), run)
    command = module_command("ciuic.trainer.export", str(found.path), "--step", str(step))
    command += ["--dtype", dtype.value, *(["--out", str(out.expanduser().resolve())] if out else [])]
    # No device: what the checkpoint's files import must not claim one beside a run that trains here.
    environment = {
        **os.environ,
        "DS_ACCELERATOR": "cpu",
        "CUDA_VISIBLE_DEVICES": "",
        "CIUIC_LANG": language(lang),
    }
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    lines = done.stdout.splitlines()
    if done.returncode or not lines:
        raise typer.Exit(done.returncode or 1)
    facts: ExportOutput = json.loads(lines[-1])
    with suppress(OSError):
        if finding := unrepaired(fold(JournalReader(found.journal).new())):
            typer.echo(text("integrity.exported", language(lang), finding=finding), err=True)
    if as_json:
        typer.echo(json.dumps(facts, ensure_ascii=False))
        return
    words = language(lang)
    tokenizer = text("view.with_tokenizer" if facts["tokenizer"] else "view.no_tokenizer", words)
    shown = {"step": facts["step"], "size": facts["bytes"] / 1e6, "path": facts["path"]}
    typer.echo(text("view.exported", words, dtype=dtype.value, tokenizer=tokenizer, **shown))
