"""Commands of the training program, mounted by the top-level command line. Imports no torch."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from contract.errors import plainly
from contract.language import spoken
from contract.options import Lang
from trainer.chinese import TRAINER
from trainer.cli.build_ops import build_ops
from trainer.cli.fit import fit

if TYPE_CHECKING:
    from trainer.data.prepare import Options, Recipe

app = typer.Typer(no_args_is_help=True, help="Prepare data, measure what fits.")


@app.callback()
def trainer() -> None:
    """Prepare data, measure what fits."""


app.command("fit")(fit)
app.command("build-ops")(build_ops)


@app.command("prepare-data")
def prepare_data(  # noqa: PLR0913, PLR0917 — options of a command
    target: Annotated[Path, typer.Argument(help="Directory to write; it must not exist yet.")],
    source: Annotated[
        list[Path] | None,
        typer.Option(
            help="File, folder or quoted pattern: text, JSON, JSONL, CSV, Parquet, Arrow or Megatron data. Repeatable."
        ),
    ] = None,
    stdlib: Annotated[
        bool, typer.Option("--stdlib", help="Add the sources of Python's standard library.")
    ] = False,
    vocab: Annotated[
        int, typer.Option(help="Size of the BPE vocabulary to train; 0 keeps plain bytes.")
    ] = 1024,
    tokenizer: Annotated[
        str | None,
        typer.Option(
            help="Hub name, Hugging Face folder, tokenizer.json or prepared directory; replaces --vocab."
        ),
    ] = None,
    cap_mb: Annotated[float, typer.Option(help="Take at most so many megabytes of text; 0 takes all.")] = 0,
    validation: Annotated[float, typer.Option(help="Share of the data that is held out; 0 for none.")] = 0.05,
    json_output: Annotated[
        bool, typer.Option("--json", help="Print the index and the summary as JSON.")
    ] = False,
    lang: Lang = "",  # noqa: ARG001 — its callback sets what `told` reads
    text_field: Annotated[
        str, typer.Option(help="Read this field of each record as plain text; a.b if nested.")
    ] = "",
    encoding: Annotated[
        str, typer.Option(help="Encoding of files that are not UTF-8; detected by default.")
    ] = "",
    chat_template: Annotated[
        str, typer.Option(help="Jinja file, or another model whose chat template is used.")
    ] = "",
    eos_token: Annotated[str, typer.Option(help="End-of-text token, if the tokenizer names none.")] = "",
    max_length: Annotated[
        int, typer.Option(min=0, help="Truncate records to this many tokens; 0 keeps them whole.")
    ] = 0,
    workers: Annotated[
        int, typer.Option(min=0, help="Tokenizing processes; 0 uses all available cores.")
    ] = 0,
) -> None:
    """Turn text or conversations into token shards. The same command continues after an interruption."""
    from trainer.data.prepare import Options, Recipe, standard_library

    sources = [*(source or []), *([standard_library()] if stdlib else [])]
    if not sources:
        raise typer.BadParameter("name at least one --source, or --stdlib")
    if vocab and vocab < 257:
        raise typer.BadParameter(
            "--vocab: 0 for bytes, or at least 257 (the bytes and the end of a document)"
        )
    if not 0 <= cap_mb < float("inf"):
        raise typer.BadParameter("--cap-mb: a positive number, or 0 for everything")
    recipe = Recipe(vocab_size=vocab, validation_share=validation, cap_bytes=int(cap_mb * 1e6))
    options = Options(
        tokenizer=str(tokenizer or ""),
        chat_template=chat_template,
        eos_token=eos_token,
        text_field=text_field,
        encoding=encoding,
        max_length=max_length,
        workers=workers,
    )
    _prepare_and_report(sources, target, recipe, options, json_output)


def _prepare_and_report(
    sources: list[Path], target: Path, recipe: "Recipe", options: "Options", json_output: bool
) -> None:
    import json

    from trainer.data.ingest.errors import PrepareError
    from trainer.data.preparation import display, pipeline, summary
    from trainer.data.preparation.chinese import PREPARATION

    translate = PREPARATION.told
    try:
        with display.progress_display(translate) as progress:
            outcome = pipeline.run(sources, target, recipe, options, progress)
        counts = summary.summarize(target, outcome)
    except (PrepareError, OSError) as error:
        for line in plainly(error, spoken()).split("\n"):
            typer.echo(summary.printable(TRAINER.told(f"prepare-data: {translate(line)}")), err=True)
        raise typer.Exit(1) from error
    except KeyboardInterrupt:
        typer.echo(TRAINER.told("prepare-data: interrupted. Run the same command to continue"), err=True)
        raise typer.Exit(130) from None
    if json_output:
        typer.echo(json.dumps(outcome.index | {"summary": counts}))
    else:
        typer.echo(summary.report(target, outcome.index, counts, translate))
