"""`ciuic check`, `submit` and `run`. Mounted by the command line; what they need is imported when they run."""

import json
from pathlib import Path
from typing import Annotated

import typer

from ciuic.cli.launch.bench import app as bench
from ciuic.cli.launch.follow import Follow, Followed, MasterAddress, NodeRank, RunId
from ciuic.cli.launch.options import DryRun, Overrides, RootPath
from ciuic.cli.launch.run import run
from ciuic.cli.launch.script_arguments import SBATCH_OPTION, ScriptCommand, is_script
from ciuic.cli.launch.tune import tune
from ciuic.cli.options import Lang, echo
from ciuic.config.executors import executor_of
from ciuic.messages import Message, localize
from ciuic.system.errors import warning

ConfigPath = Annotated[
    Path,
    typer.Argument(
        metavar="CONFIG", help="Recipe file in TOML (`ciuic init` writes one), or an sbatch script."
    ),
]
ScriptArguments = Annotated[
    list[str] | None,
    typer.Argument(metavar="ARGS", help="Arguments of the script. Options of sbatch go before its name."),
]
SbatchOptions = Annotated[list[str] | None, typer.Option(SBATCH_OPTION, hidden=True)]


def mount(app: typer.Typer) -> None:
    """Add our commands to the command line."""
    app.command(cls=ScriptCommand)(check)
    app.command(cls=ScriptCommand)(submit)
    app.command(context_settings={"allow_interspersed_args": False})(run)
    app.command()(tune)
    app.add_typer(bench, name="bench")


def check(
    config: ConfigPath,
    overrides: Overrides = None,
    plot: Annotated[
        bool,
        typer.Option("--plot", help="Plot the learning rate schedule; works before the data is prepared."),
    ] = False,
    json_output: Annotated[
        bool, typer.Option("--json", help="With --plot: print the curves as JSON.")
    ] = False,
    lang: Lang = "",  # noqa: ARG001 — its callback sets the language
    *,
    arguments: ScriptArguments = None,
    sbatch_options: SbatchOptions = None,
) -> None:
    """Validate a recipe or sbatch script.

    Prints the resulting settings, or lists every problem and exits with 78.
    """
    from ciuic.cli.launch.command_warnings import resume_warnings
    from ciuic.cli.launch.settings import load_file, warn, without_secrets
    from ciuic.cli.launch.summary import summary

    if json_output and not plot:
        raise typer.BadParameter(localize(Message("check.json_needs_plot")))
    if plot:
        _plot(config, overrides, json_output=json_output)
        return
    loaded = without_secrets(load_file(config, sbatch_options, arguments, overrides)[0])
    memory = warn(loaded)
    job = loaded.job
    if job.launch_mode == "rank":
        echo(
            Message(
                "check.valid", recipe=config, nodes=job.nodes, ranks=job.ranks_per_node, executor=job.executor
            )
        )
    else:
        echo(Message("launchers.valid", recipe=config, count=job.nodes, executor=job.executor))
    for line in [*summary(loaded), *resume_warnings(loaded), *memory.lines()]:
        typer.echo(f"  {localize(line)}")


def submit(  # noqa: PLR0913 - each is an option of the command
    config: ConfigPath,
    overrides: Overrides = None,
    root: RootPath = None,
    dry_run: DryRun = False,
    lang: Lang = "",  # noqa: ARG001 — its callback sets the language
    *,
    arguments: ScriptArguments = None,
    sbatch_options: SbatchOptions = None,
    follow: Follow = False,
    run_id: RunId = None,
    node_rank: NodeRank = None,
    master_addr: MasterAddress = "",
) -> Followed | None:
    """Create a run from a recipe or sbatch script and submit it. The last line of the output is the run id."""
    from ciuic.cli.launch.allocation import enclosing, placed_in
    from ciuic.cli.launch.nodes import joining_recipe, refuse_missing_nodes, settings_for
    from ciuic.cli.launch.settings import load_file
    from ciuic.cli.launch.submission import submit_run

    node = None
    if run_id and not is_script(config):
        node = joining_recipe(config, overrides or (), rank=node_rank, master=master_addr)
    if node:
        overrides = [
            *(overrides or ()),
            *(f"job.{key}={value}" for key, value in settings_for(node).items()),
        ]
    loaded, store = load_file(config, sbatch_options, arguments, overrides)
    refuse_missing_nodes(
        loaded.job, node, has_id=bool(run_id), options=node_rank is not None or bool(master_addr)
    )
    if follow and executor_of(loaded.job).scheduler:
        loaded = placed_in(loaded, enclosing(overrides or ()))
    return submit_run(
        loaded,
        source=str(config),
        root=root,
        dry_run=dry_run,
        store=store,
        follow=follow,
        run_id=run_id or "",
        node=node,
    )


def _plot(path: Path, overrides: list[str] | None, *, json_output: bool) -> None:
    """The schedule alone: of the recipe's problems only those matter that bend the curves."""
    from ciuic.cli.launch.plot import NEEDED, drawn
    from ciuic.cli.launch.settings import warn_of_setting
    from ciuic.config import load
    from ciuic.config.schedule import sampled

    loaded = load(path, overrides or (), only=NEEDED, warn=warn_of_setting)
    if loaded.job.command:
        echo(warning(Message("check.plot_custom_script")), err=True)
    curves = sampled(loaded)
    if json_output:
        typer.echo(json.dumps(curves))
        return
    pictures, words = drawn(loaded, curves)
    typer.echo(pictures)
    for line in words:
        echo(line)
