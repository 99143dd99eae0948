"""Commands of the training program, mounted by the top-level command line. Imports no torch."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic.cli.options import Lang, require_modules
from ciuic.cli.trainer.build_ops import build_ops
from ciuic.cli.trainer.fit import fit
from ciuic.messages import Message, localize
from ciuic.system.errors import located, plainly

if TYPE_CHECKING:
    from ciuic.trainer.data.preparation.settings import Options, Recipe

_Target = Annotated[Path, typer.Argument(help="Directory to write; it must not exist yet.")]
_Source = Annotated[
    list[Path] | None,
    typer.Option(
        help="File, folder or quoted pattern: text, JSON, JSONL, CSV, Parquet, Arrow or Megatron data. Repeatable."
    ),
]
_Stdlib = Annotated[bool, typer.Option("--stdlib", help="Add the sources of Python's standard library.")]
_Vocab = Annotated[int, typer.Option(help="Size of the BPE vocabulary to train; 0 keeps plain bytes.")]
_Tokenizer = Annotated[
    str | None,
    typer.Option(
        help="Hub name, Hugging Face folder, tokenizer.json or prepared directory; replaces --vocab."
    ),
]
_CapMb = Annotated[float, typer.Option(help="Maximum megabytes of text to read; 0 reads all.")]
_Validation = Annotated[float, typer.Option(help="Share of the data that is held out; 0 for none.")]
_ValidationSource = Annotated[
    list[Path] | None,
    typer.Option(help="Like --source, but held out and never trained on; replaces --validation. Repeatable."),
]
_JsonOutput = Annotated[bool, typer.Option("--json", help="Print the index and the summary as JSON.")]
_TextField = Annotated[str, typer.Option(help="Read this field of each record as plain text; a.b if nested.")]
_Field = Annotated[
    list[str] | None,
    typer.Option(
        metavar="ROLE=KEY",
        help="Read conversations from these fields; ROLE is prompt, response, messages, system or reasoning. Repeatable.",
    ),
]
_Encoding = Annotated[str, typer.Option(help="Encoding of files without a byte order mark. Default: UTF-8.")]
_ChatTemplate = Annotated[str, typer.Option(help="Jinja file, or another model whose chat template is used.")]
_EosToken = Annotated[str, typer.Option(help="End-of-text token, if the tokenizer names none.")]
_MaxLength = Annotated[
    int, typer.Option(min=0, help="Truncate records to this many tokens; 0 keeps them whole.")
]
_Workers = Annotated[int, typer.Option(min=0, help="Tokenizing processes; 0 uses all available cores.")]

app = typer.Typer(no_args_is_help=True, help="Prepare training data and find the largest micro-batch.")


@app.callback()
def trainer() -> None:
    """Prepare training data and find the largest micro-batch."""


app.command("fit")(fit)
app.command("build-ops")(build_ops)


@app.command("prepare-data")
def prepare_data(  # noqa: PLR0913, PLR0917 — options of a command
    target: _Target,
    source: _Source = None,
    stdlib: _Stdlib = False,
    vocab: _Vocab = 1024,
    tokenizer: _Tokenizer = None,
    cap_mb: _CapMb = 0,
    validation: _Validation = 0,
    json_output: _JsonOutput = False,
    lang: Lang = "",  # noqa: ARG001 — its callback sets the language
    text_field: _TextField = "",
    encoding: _Encoding = "",
    chat_template: _ChatTemplate = "",
    eos_token: _EosToken = "",
    max_length: _MaxLength = 0,
    workers: _Workers = 0,
    field: _Field = None,
    validation_source: _ValidationSource = None,
) -> None:
    """Turn text or conversations into token shards. The same command continues after an interruption."""
    require_modules("numpy", "tokenizers")
    from ciuic.trainer.data.ingest.discovery import standard_library
    from ciuic.trainer.data.preparation.settings import Options, Recipe

    sources = [*(source or []), *([standard_library()] if stdlib else [])]
    if not sources:
        raise typer.BadParameter(localize(Message("prepare.source_required")))
    if vocab and vocab < 257:
        raise typer.BadParameter(localize(located("--vocab", Message("prepare.vocab_size"))))
    if not 0 <= cap_mb < float("inf"):
        raise typer.BadParameter(localize(located("--cap-mb", Message("prepare.cap"))))
    recipe = Recipe(vocab_size=vocab, validation_share=validation, cap_bytes=int(cap_mb * 1e6))
    options = Options(
        tokenizer=str(tokenizer or ""),
        chat_template=chat_template,
        eos_token=eos_token,
        text_field=text_field,
        encoding=encoding,
        max_length=max_length,
        workers=workers,
        fields=tuple(field or ()),
        validation_sources=tuple(validation_source or ()),
    )
    _prepare_and_report(sources, target, recipe, options, json_output)


def _prepare_and_report(
    sources: list[Path], target: Path, recipe: "Recipe", options: "Options", json_output: bool
) -> None:
    import json

    from ciuic.trainer.data.ingest.errors import PrepareError
    from ciuic.trainer.data.preparation import display, pipeline, summary

    try:
        with display.progress_display() as progress:
            outcome = pipeline.run(sources, target, recipe, options, progress)
        counts = summary.summarize(target, outcome)
    except (PrepareError, OSError) as error:
        for line in localize(plainly(error)).split("\n"):
            typer.echo(summary.printable(localize(located("prepare-data", line))), err=True)
        raise typer.Exit(1) from error
    except KeyboardInterrupt:
        typer.echo(localize(located("prepare-data", Message("prepare.interrupted"))), err=True)
        raise typer.Exit(130) from None
    if json_output:
        typer.echo(json.dumps(outcome.index | {"summary": counts}))
    else:
        typer.echo(summary.report(target, outcome.index, counts))
