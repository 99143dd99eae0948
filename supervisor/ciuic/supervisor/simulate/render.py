"""Format simulation results for the terminal."""

from collections.abc import Iterable, Mapping
from typing import Any

from ciuic.messages import localize, text
from ciuic.supervisor.simulate.presets import Preset
from ciuic.supervisor.simulate.results import DEFINITION, Change
from ciuic.supervisor.simulate.scenario import DAY_S


def lines(facts: Mapping[str, Any], changes: Iterable[Change], published: str, lang: str) -> list[str]:
    """The report."""
    inputs, counts = facts["inputs"], facts["counts"]
    spread, kinds = facts["spread"], facts["faults"]
    days = facts["elapsed_s"] / DAY_S
    head = {name: inputs[name] for name in ("nodes", "spares")} | {"days": round(days, 2)}
    found = [
        text(
            "simulate.head",
            lang,
            **head,
            gpus=inputs["gpus_per_node"],
            replicas=facts["replicas"],
            seed=facts["seed"],
        ),
        *(
            [text("simulate.stopped_early", lang, count=sum(kinds.values()), asked=inputs["days"])]
            if days < 0.99 * inputs["days"]
            else []
        ),
        text(
            "simulate.ettr",
            lang,
            ettr=facts["ettr"],
            sd=spread["sd"],
            least=spread["min"],
            most=spread["max"],
        ),
        f"  = {localize(DEFINITION, lang)}",
    ]
    if inputs["spares"]:
        found.append(text("simulate.with_spares", lang, ettr=facts["ettr_with_spares"]))
    if published:
        found.append(text("simulate.published", lang, text=published))
    if facts["expected"] is not None:
        found.append(text("simulate.expected", lang, expected=facts["expected"]))
    found.append(
        text(
            "simulate.faults",
            lang,
            count=sum(kinds.values()),
            kinds=", ".join(f"{kind} {number:.0f}" for kind, number in kinds.items()) or "-",
            in_place=counts["restarts_in_place"],
            jobs=counts["jobs"],
            gave_up=counts["gave_up"],
        )
    )
    found += [*_snapshots(facts, lang), _stalls(facts, lang), *_lost(facts, lang)]
    if changes:
        found.append(text("simulate.sensitivity", lang))
        found += [
            f"  {change.gain * 100:+7.3f} pp  {change.ettr:.2%}  {localize(change.what, lang)}"
            for change in changes
        ]
    return found


def _snapshots(facts: Mapping[str, Any], lang: str) -> list[str]:
    """Where the run resumed from, what snapshots cost, and the figures behind that."""
    costs, counts = facts["snapshots"], facts["counts"]
    if costs is None:
        return [text(f"simulate.memory_off_{facts['snapshots_off']}", lang)]
    found = [
        text(
            "simulate.memory_resumes",
            lang,
            memory=counts["resumes_memory"],
            peer=counts["resumes_peer"],
            disk=counts["resumes_disk"],
            flushes=counts["flushes"],
            every=facts["interval_s"],
        ),
        text(
            "simulate.memory_costs",
            lang,
            period=costs["interval_steps"] * facts["inputs"]["step_s"],
            stall_ms=costs["stall_s"] * 1000,
            sealed=costs["sealed_s"],
            local=costs["local_restore_s"],
            peer=costs["peer_restore_s"],
            flush=costs["flush_s"],
        ),
    ]
    for item in facts.get("snapshot_inputs", ()):
        origin = item["source"] or text(f"simulate.origin_{item['origin']}", lang)
        unit = text(f"simulate.memory_{item['name']}", lang)
        found.append(f"  {item['value']:8.3g} {unit}: {origin}")
    return found


def _stalls(facts: Mapping[str, Any], lang: str) -> str:
    if not facts["inputs"].get("stalls"):
        return text("simulate.no_stalls", lang)
    counts, rate = facts["counts"], facts["false_kills_per_1000_h"]
    return text("simulate.stalls", lang, stalls=counts["stalls"], kills=counts["false_kills"], rate=rate)


def _lost(facts: Mapping[str, Any], lang: str) -> list[str]:
    """Where the time went, the most first, and what that says."""
    found = [text("simulate.lost", lang, hours=facts["gpu_hours_lost"])]
    for loss, share in sorted(facts["loss_shares"].items(), key=lambda item: -item[1]):
        if share:
            name = text(f"simulate.loss_{loss}", lang)
            found.append(f"  {share:8.3%}  {facts['losses'][loss] / 3600:10.1f} h  {name}")
    worst = facts["bottleneck"]
    if worst["share"]:
        name = text(f"simulate.loss_{worst['cause']}", lang)
        found.append(text("simulate.bottleneck", lang, name=name, share=worst["share"], what=worst["what"]))
    return found


def catalogue(known: Iterable[Preset]) -> list[str]:
    """The presets with what they are and where their figures come from."""
    found = []
    for preset in known:
        found.append(f"{preset.name}: {preset.about}")
        if preset.published:
            found.append(f"    published: {preset.published}")
        found += [f"    source: {source}" for source in preset.sources]
        found += [f"    memory.{name}: {source}" for name, source in preset.memory_sources.items()]
        found += [f"    assumed: {text}" for text in preset.assumed]
    return found
