"""`ciuic bench`: benchmarks of collectives, node pairs and sample reads, locally or under `srun`."""

import json
import os
import socket
import subprocess
from pathlib import Path
from typing import Annotated, Any

import typer

from ciuic.cli.launch.bench_output import CommJson, PairsJson, ReadJson, SuspectPair
from ciuic.cli.options import require_modules
from ciuic.messages import Message
from ciuic.states import ExitCode
from ciuic.system.installation import module_command

app = typer.Typer(no_args_is_help=True, help="Benchmark collectives, node pairs and sample reads.")

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Backend = Annotated[str, typer.Option(help="nccl on GPUs, gloo on CPU.")]
_LIMIT_S = 1800.0
_UNITS = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30}
_NAMES = "all-reduce,all-gather,reduce-scatter,all-to-all"


def _bytes(text: str) -> int:
    unit = _UNITS.get(text[-1:].upper(), 1)
    try:
        count = int(text.rstrip("KMGkmg")) * unit
    except ValueError:
        count = 0
    if count < 4:
        raise typer.BadParameter(f"{text}: a size is a number of bytes, with K, M or G")
    return count


@app.command()
def comm(
    ranks: Annotated[int, typer.Option(help="Ranks to start on this machine (not under srun).", min=2)] = 2,
    backend: Backend = "gloo",
    sizes: Annotated[
        str, typer.Option(help="Comma-separated message sizes in bytes, with K, M or G.")
    ] = "64K,1M,16M,64M",
    collectives: Annotated[str, typer.Option(help="Comma-separated collectives to run.")] = _NAMES,
    seconds: Annotated[float, typer.Option(help="Approximate time per collective and size.", min=0.01)] = 1.0,
    as_json: AsJson = False,
) -> None:
    """Measure the bandwidth of collectives.

    Prints algorithm and bus bandwidth, as nccl-tests define them, and the spread between ranks.
    """
    unknown = set(collectives.split(",")) - set(_NAMES.split(","))
    if unknown:
        raise typer.BadParameter(f"{', '.join(sorted(unknown))}: choose from {_NAMES}")
    wanted = [str(_bytes(size)) for size in sizes.split(",")]
    found = _measured(
        "ciuic.trainer.measure.collectives", [backend, str(seconds), collectives, *wanted], ranks
    )
    if found is None:
        return
    typer.echo(json.dumps(found) if as_json else _table(found))


def _table(found: CommJson) -> str:
    head = f"{found['ranks']} ranks, {found['backend']}; S/t and, for the bus, 2(n-1)/n or (n-1)/n of it, as in nccl-tests"
    lines = [
        head,
        f"{'':16}{'bytes':>12}{'time':>12}{'algorithm':>14}{'bus':>14}   ranks, fastest to slowest",
    ]
    for row in found["rows"]:
        spread = f"{row['fastest_rank_s'] * 1e6:.0f} to {row['slowest_rank_s'] * 1e6:.0f} µs (rank {row['slowest_rank']})"
        lines.append(
            f"{row['collective']:16}{row['bytes']:>12}{row['seconds'] * 1e6:>9.0f} µs"
            f"{row['algorithm_bytes_per_s'] / 1e9:>9.3f} GB/s{row['bus_bytes_per_s'] / 1e9:>9.3f} GB/s   {spread}"
        )
    return "\n".join(lines)


@app.command()
def pairs(backend: Backend = "gloo", as_json: AsJson = False) -> None:
    """Find nodes that are slow, drop packets or miscalculate.

    Run it under `srun --ntasks-per-node=1`. Exits with 1 if it finds one.
    """
    from ciuic.node.pairing import judge_report, read

    node = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    everybody = _measured("ciuic.trainer.measure.pairs", [backend, node], 2)
    if everybody is None:
        return
    nodes, found = read(everybody)[0], judge_report(everybody)
    if as_json:
        unclear = [SuspectPair(nodes=list(pair), why=why) for pair, why in found.doubtful.items()]
        typer.echo(json.dumps(PairsJson(nodes=nodes, bad=dict(found.bad), doubtful=unclear)))
    else:
        for name, why in found.bad.items():
            typer.echo(f"{name} {why}")
        for (one, other), why in found.doubtful.items():
            typer.echo(Message("pairing.suspect_pair", one=one, other=other, why=why))
        if len(set(nodes)) == 1:
            typer.echo(
                f"all {len(nodes)} ranks ran on {nodes[0]}: nothing was compared."
                " Run it on several nodes: srun --ntasks-per-node=1 ciuic bench pairs"
            )
        elif not found.bad and not found.doubtful:
            typer.echo(f"all {len(nodes)} nodes passed")
    if found.bad or found.doubtful:
        raise typer.Exit(ExitCode.FAILED)


@app.command()
def read(
    data: Annotated[
        str,
        typer.Argument(metavar="DATA", help="Prepared directory, s3://bucket/prefix, or a recipe (.toml)."),
    ],
    stage: Annotated[
        Path | None,
        typer.Option(help="Also read staged data from this directory (default: the recipe's [node] stage)."),
    ] = None,
    length: Annotated[
        int, typer.Option(help="Tokens per sample; 0 uses the recipe's length, or 4096.", min=0)
    ] = 0,
    samples: Annotated[int, typer.Option(help="Number of samples to read.", min=2)] = 1000,
    seed: Annotated[int, typer.Option(help="Seed for choosing the samples.")] = 0,
    as_json: AsJson = False,
) -> None:
    """Measure the latency of reading training samples.

    Prints p50 and p99 for the source and for the node's local disk.
    """
    require_modules("numpy")
    numbers = [data, str(length), str(samples), str(seed)]
    command = module_command("ciuic.trainer.measure.reads", *numbers, *([str(stage)] if stage else []))
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        typer.echo(done.stdout.strip() or done.stderr.strip().rsplit("\n", 1)[-1], err=True)
        raise typer.Exit(ExitCode.CONFIG if done.returncode == ExitCode.CONFIG else ExitCode.FAILED)
    found = json.loads(done.stdout)
    if as_json:
        typer.echo(done.stdout.strip())
    else:
        _tell_reads(found)
    if found.get("staged_share") == 0:
        typer.echo("staged: no copy of this data is there, so there is nothing to compare", err=True)
        raise typer.Exit(ExitCode.FAILED)


def _tell_reads(found: ReadJson) -> None:
    for place in ("source", "staged"):
        if place in found:
            row = found[place]
            part = f", {found['staged_share']:.0%} of the reads from copies" if place == "staged" else ""
            typer.echo(
                f"{place}: p50 {row['p50_s'] * 1e3:.3f} ms, p99 {row['p99_s'] * 1e3:.3f} ms, mean {row['mean_s'] * 1e3:.3f} ms{part}"
            )


def _measured(module: str, arguments: list[str], ranks: int) -> Any:
    """What rank 0 found, None in the tasks of the other ranks."""
    require_modules("torch")
    from ciuic.cli.launch.launch_ranks import RanksError, run

    try:
        said = run(module, arguments, ranks=ranks, limit_s=_LIMIT_S)
    except RanksError as error:
        typer.echo(str(error), err=True)
        raise typer.Exit(ExitCode.FAILED) from error
    return json.loads(said) if said else None
