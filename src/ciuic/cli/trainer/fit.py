"""`ciuic trainer fit`. Imports no torch: trials run in processes of their own."""

import json
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, NotRequired

import typer
from typing_extensions import TypedDict

from ciuic.cli.options import Lang, echo, require_modules
from ciuic.messages import Message
from ciuic.states import ExitCode
from ciuic.system.errors import located
from ciuic.system.installation import TRAINER_MODULES

if TYPE_CHECKING:
    from ciuic.config import RunConfig
    from ciuic.trainer.batch.fit import Trial


class TrialOutput(TypedDict):
    """One measured size. `peak` is the highest memory use of any rank, in bytes."""

    micro_batch: int
    fits: bool
    peak: int
    tokens_per_s: float


class FitOutput(TypedDict):
    """`micro_batch` is the largest size that fits, 0 if none does.

    `method`: `node` ran all ranks of the job. `one_rank` ran one rank with its share of a multi-node job's state and
    without communication, so its speeds are upper limits.
    """

    version: Literal[1]
    micro_batch: int
    trials: list[TrialOutput]
    method: NotRequired[Literal["node", "one_rank"]]


def fit(
    config: Annotated[Path, typer.Argument(metavar="CONFIG", help="Recipe in TOML.")],
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Override a setting; repeatable."),
    ] = None,
    most: Annotated[
        int | None,
        typer.Option(
            "--max", min=1, help="Largest micro-batch to try. Default: a rank's share of the global batch."
        ),
    ] = None,
    memory_gib: Annotated[
        float,
        typer.Option(min=0, help="CPU only: memory limit per rank; 0 uses its share of free memory."),
    ] = 0,
    anew: Annotated[bool, typer.Option("--anew", help="Ignore cached results.")] = False,
    json_output: Annotated[bool, typer.Option("--json", help="Print the trials as JSON.")] = False,
    lang: Lang = "",  # noqa: ARG001 — its callback sets the language
) -> None:
    """Find the largest micro-batch that fits in memory.

    Runs real training steps on this node. For a recipe with several nodes, one rank runs with its share of the state
    and without communication.
    """
    require_modules(*TRAINER_MODULES)
    from ciuic import config as configuration
    from ciuic.trainer.batch import fit as fitting

    wanted = configuration.load(config, overrides or ())
    if wanted.job.command:
        echo(located("fit", Message("fit.custom_script")), err=True)
        raise typer.Exit(ExitCode.CONFIG)
    memory = int(memory_gib * (1 << 30)) or fitting.free_memory(wanted)
    path = fitting.cache_file(wanted)
    known = [] if anew else fitting.kept(path, memory)
    bound = most or fitting.global_share(wanted)
    try:
        trials = _tried(wanted, known, bound, memory, path, quiet=json_output)
    except fitting.FitError as error:
        echo(located("fit", error), err=True)
        raise typer.Exit(1) from error
    best = fitting.largest(trials)
    if json_output:
        lines: list[TrialOutput] = [
            {"micro_batch": t.micro_batch, "fits": t.fits, "peak": t.peak, "tokens_per_s": t.tokens_per_s}
            for t in trials
        ]
        method: Literal["node", "one_rank"] = "one_rank" if fitting.stands_in(wanted) else "node"
        typer.echo(json.dumps(FitOutput(version=1, micro_batch=best, trials=lines, method=method)))
    else:
        for line in _advice(trials, best):
            echo(line)
        if fitting.stands_in(wanted):
            echo(Message("fit.one_rank", ranks=wanted.job.world_size, nodes=wanted.job.nodes))
        if best == bound and most is None:
            echo(Message("fit.bounded"))
    if not best:
        raise typer.Exit(1)


def _tried(
    wanted: "RunConfig", known: "list[Trial]", most: int, memory: int, path: Path, *, quiet: bool
) -> "list[Trial]":
    """All trials up to `most`. Each is kept when it is done: a search that is interrupted goes on where it was."""
    from ciuic.trainer.batch import fit as fitting

    within = [trial for trial in known if trial.micro_batch <= most]
    done = list(known)
    if fitting.next_size({trial.micro_batch: trial.fits for trial in within}, most) is not None:
        echo(
            Message("fit.starting", most=most),
            err=True,
        )

    with tempfile.TemporaryDirectory() as directory:
        recipe = fitting.resolved(wanted, Path(directory))

        def attempt(size: int) -> "Trial":
            trial = fitting.try_size(recipe, wanted, size, memory)
            done.append(trial)
            fitting.keep(path, done)
            if not quiet:
                echo(_line(trial))
            return trial

        for trial in [] if quiet else within:
            echo(Message("fit.cached", line=_line(trial)))
        return fitting.search(most, attempt, within)


def _line(trial: "Trial") -> str:
    if not trial.fits:
        return Message("fit.out_of_memory", size=trial.micro_batch)
    return Message("fit.fits", size=trial.micro_batch, peak=trial.peak / (1 << 30), rate=trial.tokens_per_s)


def _advice(trials: "list[Trial]", best: int) -> list[str]:
    if not best:
        return [Message("fit.nothing_fits")]
    fits = [trial for trial in trials if trial.fits]
    fastest = max(fits, key=lambda trial: trial.tokens_per_s)
    lines: list[str] = [Message("fit.largest", best=best)]
    if fastest.tokens_per_s > 1.02 * next(t for t in fits if t.micro_batch == best).tokens_per_s:
        lines.append(Message("fit.fastest", micro_batch=fastest.micro_batch))
    return lines
