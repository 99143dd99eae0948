"""`ciuic simulate`: estimate the training time lost to faults."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from ciuic.cli.options import Lang
from ciuic.cli.supervision.common import Json
from ciuic.messages import Message, localize

_LAW = "seconds, or a distribution such as lognormal:60,0.5 (median, sigma)"

Config = Annotated[
    Path | None, typer.Argument(help="Recipe whose nodes, spares, limits and policy are simulated.")
]
Name = Annotated[str, typer.Option("--preset", help="Base scenario; see --list.")]
Show = Annotated[bool, typer.Option("--list", help="List the presets with their sources.")]
Days = Annotated[float | None, typer.Option(help="Days to simulate.")]
Nodes = Annotated[int | None, typer.Option(help="Number of training nodes.")]
Gpus = Annotated[int | None, typer.Option(help="GPUs per node (for GPU-hours).")]
Rate = Annotated[float | None, typer.Option(help="Failures per 1,000 node-days.")]
Mtbf = Annotated[float | None, typer.Option(metavar="HOURS", help="Hours between failures of the job.")]
Trace = Annotated[Path | None, typer.Option(help="Faults from a file: CSV `seconds[,kind]` or a JSON list.")]
Interval = Annotated[
    str, typer.Option(help="Seconds between checkpoints; auto: optimal; config: as in run.toml.")
]
Cost = Annotated[float | None, typer.Option(help="Training stall per checkpoint (s).")]
Lag = Annotated[
    float | None, typer.Option(help="Time from the end of the stall until the checkpoint is durable (s).")
]
Downtime = Annotated[
    str,
    typer.Option(
        help=f"Total time from a fault until training resumes: {_LAW}. Replaces the simulated recovery, "
        "for comparison with closed forms and published results."
    ),
]
Detect = Annotated[
    str, typer.Option(help=f"Time to detect a crash, lost node or hang: {_LAW}; auto: the supervisor's own.")
]
HangDetect = Annotated[str, typer.Option(help="Like --detect, for hangs only.")]
HangShare = Annotated[float | None, typer.Option(help="Share of faults that are hangs, 0 to 1.")]
Restart = Annotated[str, typer.Option(help=f"Restart in place: {_LAW}.")]
Start = Annotated[str, typer.Option(help=f"Cold start of a new job: {_LAW}.")]
Load = Annotated[str, typer.Option(help=f"Checkpoint load time: {_LAW}.")]
Queue = Annotated[str, typer.Option(help=f"Queue wait of a new job: {_LAW}.")]
Spares = Annotated[int | None, typer.Option(help="Spare nodes in the job.")]
Cluster = Annotated[int | None, typer.Option(help="Nodes of the partition; 0: always enough.")]
Repair = Annotated[str, typer.Option(help="Node repair time: hours, or a distribution in seconds.")]
Lemons = Annotated[int | None, typer.Option(help="Number of unreliable nodes, which fail far more often.")]
StallRate = Annotated[float | None, typer.Option(help="Healthy stalls per 1,000 hours of training.")]
StallLength = Annotated[
    str, typer.Option(help=f"Length of a healthy stall: {_LAW}; by default lognormal:15,1.")
]
Snapshots = Annotated[
    bool | None,
    typer.Option("--memory/--no-memory", help="Simulate in-memory checkpoints (checkpoint.memory)."),
]
StateSize = Annotated[float | None, typer.Option(help="Training state per node (GB), for snapshots.")]
DeviceRate = Annotated[float | None, typer.Option(help="Bandwidth between one GPU and the host (GB/s).")]
NetworkRate = Annotated[
    float | None, typer.Option(help="Bandwidth per node for replicating snapshots (GB/s).")
]
StorageRate = Annotated[
    float | None,
    typer.Option(help="Bandwidth per node for writing a snapshot to disk (GB/s); by default that of a save."),
]
Overhead = Annotated[float | None, typer.Option(help="Training stall per snapshot besides the copy (s).")]
Assign = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Any key of the scenario, or of run.toml's policy sections."
    ),
]
Replicas = Annotated[
    int | None,
    typer.Option(min=1, max=1000, help="Number of independent repetitions; by default 3 to 20, as needed."),
]
Seed = Annotated[int, typer.Option(help="The same seed gives the same result.")]
Sensitivity = Annotated[
    bool, typer.Option("--sensitivity", help="Show the effect of changing one input at a time.")
]


def simulate(  # noqa: PLR0913, PLR0917 - an option each
    config: Config = None,
    preset: Name = "slurm-default",
    show: Show = False,
    days: Days = None,
    nodes: Nodes = None,
    gpus_per_node: Gpus = None,
    rate: Rate = None,
    mtbf: Mtbf = None,
    trace: Trace = None,
    checkpoint_interval: Interval = "",
    checkpoint_cost: Cost = None,
    checkpoint_lag: Lag = None,
    downtime: Downtime = "",
    detect: Detect = "",
    hang_detect: HangDetect = "",
    hang_share: HangShare = None,
    restart: Restart = "",
    start: Start = "",
    load: Load = "",
    queue: Queue = "",
    spares: Spares = None,
    cluster: Cluster = None,
    repair: Repair = "",
    lemons: Lemons = None,
    assign: Assign = None,
    replicas: Replicas = None,
    seed: Seed = 1,
    sensitivity: Sensitivity = False,
    as_json: Json = False,
    lang: Lang = "",
    stalls: StallRate = None,
    stall_length: StallLength = "",
    memory: Snapshots = None,
    state_gb: StateSize = None,
    device_bandwidth: DeviceRate = None,
    network_bandwidth: NetworkRate = None,
    storage_bandwidth: StorageRate = None,
    snapshot_overhead: Overhead = None,
) -> None:
    """Estimate the training time lost to faults.

    The simulation runs the supervisor's real restart policy.
    """
    if show:
        _list(as_json=as_json)
        return
    from ciuic.supervisor.simulate.options import ScenarioError, find_preset, scenario_of

    told = {
        "days": days,
        "nodes": nodes,
        "gpus_per_node": gpus_per_node,
        "rate": rate,
        "mtbf_h": mtbf,
        "interval": checkpoint_interval,
        "checkpoint_cost": checkpoint_cost,
        "checkpoint_lag": checkpoint_lag,
        "downtime": downtime,
        "hang_share": hang_share,
        "restart": restart,
        "start": start,
        "load": load,
        "queue": queue,
        "spares": spares,
        "cluster": cluster,
        "lemons": lemons,
        "stalls": stalls,
        "stall": stall_length,
    }
    sizes = {
        "node_gb": state_gb,
        "device_gb_s": device_bandwidth,
        "network_gb_s": network_bandwidth,
        "storage_gb_s": storage_bandwidth,
        "overhead_s": snapshot_overhead,
    }
    options = _given(told) | {"memory": _given(sizes)}
    if memory is not None:
        options["policy"] = {"checkpoint": {"memory": memory}}
    try:
        found = find_preset(preset)
        options |= _more(detect, hang_detect, repair, trace, options)
        scenario = scenario_of(found.scenario, config, options, assign or [])
    except ScenarioError as error:
        typer.echo(f"simulate: {localize(str(error))}", err=True)
        raise typer.Exit(error.exit_code) from None
    _run(found, scenario, replicas, seed, {"sensitivity": sensitivity, "json": as_json}, lang)


def _given(options: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value not in {None, ""}}


def _more(detect: str, hang: str, repair: str, trace: Path | None, options: dict[str, Any]) -> dict[str, Any]:
    """Options that stand for more than one key, or in another unit."""
    from ciuic.supervisor.simulate.options import ScenarioError, all_in, read_trace
    from ciuic.supervisor.simulate.scenario import DAY_S, HOUR_S

    found: dict[str, Any] = {}
    if "downtime" in options:
        found |= all_in(options | {"detect": detect, "repair": repair})
    times = dict.fromkeys(("crash", "node", "hang"), detect) if detect else {}
    times |= {"hang": hang} if hang else {}
    if times:
        found["detect"] = found.get("detect", {}) | times
    if repair:
        try:
            found["repair"] = float(repair) * HOUR_S
        except ValueError:
            found["repair"] = repair
    if {"rate", "mtbf_h"} & options.keys():  # told here: whatever else the preset says of when faults come
        found |= {"stops": 0, "mtbf_h": options.get("mtbf_h", 0.0)}
    if "mtbf_h" in options:  # of the job as it is, whichever nodes it has
        found["spread"] = 0
        if not options["mtbf_h"]:
            raise ScenarioError(Message("simulate.zero_mtbf"))
    if trace is not None:
        arrivals = read_trace(trace)
        found |= {"trace": arrivals, "stops": 0}
        if "days" not in options:
            found["days"] = max(max(item.at_s for item in arrivals) / DAY_S, 1 / 24)
    return found


def _run(
    preset: Any, scenario: Any, replicas: int | None, seed: int, wanted: dict[str, bool], lang: str
) -> None:
    from ciuic.messages.language import language
    from ciuic.supervisor.simulate.memory_costs import memory_inputs
    from ciuic.supervisor.simulate.output import SimulationJson
    from ciuic.supervisor.simulate.render import lines
    from ciuic.supervisor.simulate.results import advice, enough_replicas, facts, sensitivity, simulate

    result = simulate(scenario, replicas=replicas or enough_replicas(scenario), seed=seed)
    found = facts(result)
    changes = sensitivity(result) if wanted["sensitivity"] else ()
    inputs = memory_inputs(scenario, preset)
    if wanted["json"]:
        output = SimulationJson(
            preset=preset.name,
            published=preset.published,
            sources=list(preset.sources),
            **found,
            sensitivity=[
                {"what": item.what, "ettr": round(item.ettr, 6), "gain": round(item.gain, 6)}
                for item in changes
            ],
            snapshot_inputs=inputs,
        )
        typer.echo(json.dumps(output, ensure_ascii=False))
        return
    found["bottleneck"]["what"] = advice(result, language(lang))
    for line in lines({**found, "snapshot_inputs": inputs}, changes, preset.published, language(lang)):
        typer.echo(line)


def _list(*, as_json: bool) -> None:
    from dataclasses import asdict

    from ciuic.supervisor.simulate.presets import PresetsJson, presets
    from ciuic.supervisor.simulate.render import catalogue

    known = presets().values()
    if as_json:
        typer.echo(json.dumps(asdict(PresetsJson(presets=list(known))), ensure_ascii=False))
        return
    for line in catalogue(known):
        typer.echo(line)
