"""What snapshots cost, derived from the bytes per node and the bandwidths of a scenario."""

from dataclasses import dataclass
from typing import Literal

from ciuic.config.sections.checkpoint import Checkpoint
from ciuic.supervisor.simulate.output import SnapshotInput
from ciuic.supervisor.simulate.presets import Preset
from ciuic.supervisor.simulate.scenario import Memory, Scenario
from ciuic_hook.shared.snapshots.pace import snapshot_interval

_OVERLAP = 0.9  # share of a step that lies before the optimizer step, and so can hide the copy
_CPU_S_PER_GB = 0.85  # to checksum and replicate, as measured on loopback


@dataclass(frozen=True, kw_only=True)
class MemoryCosts:
    """Times in seconds. `held_s` and `sealed_s` count from the end of the stall."""

    interval_steps: int
    stall_s: float  # training stands still, once per snapshot
    held_s: float  # until a node holds its own part
    sealed_s: float  # until that part has its checksums and its replica
    replicated: bool
    local_restore_s: float
    peer_restore_s: float
    flush_s: float


def memory_costs(scenario: Scenario) -> MemoryCosts | None:
    """None if the simulated run takes no snapshots."""
    memory, wanted = scenario.memory, scenario.config.checkpoint
    if why_off(scenario):
        return None
    replicated = _replicates(scenario, wanted)
    copy_s = memory.node_gb / scenario.gpus_per_node / memory.device_gb_s
    checksum_s = memory.node_gb / memory.checksum_gb_s
    transfer_s = memory.node_gb / memory.network_gb_s
    hidden_s = min(copy_s, _OVERLAP * scenario.step_s)
    stall_s = memory.overhead_s + (copy_s - hidden_s)
    sealed_s = hidden_s + checksum_s + (transfer_s if replicated else 0.0)
    cycle_s = sealed_s + (1 - _OVERLAP) * scenario.step_s  # ranks agree on it before an optimizer step
    steps = wanted.memory_interval_steps
    if steps:  # a fixed interval waits for the previous snapshot; the automatic one is put off
        wait_s = max(0.0, cycle_s - steps * scenario.step_s)
        stall_s, sealed_s = stall_s + wait_s, sealed_s - wait_s
    else:
        cpu_s, sending_s = (_CPU_S_PER_GB * memory.node_gb, transfer_s) if replicated else (checksum_s, 0.0)
        rest_s = max(cycle_s, cpu_s / wanted.memory_cpu_cores, sending_s / wanted.memory_network_share)
        trained_s = scenario.horizon_s / 2  # the interval in the middle of the run stands for all
        steps = snapshot_interval(stall_s, scenario.step_s, trained_s, trained_s / scenario.mtbf_s, rest_s)
    local_s = memory.restore_s + checksum_s + copy_s
    save_s = scenario.checkpoint_cost + scenario.checkpoint_lag
    return MemoryCosts(
        interval_steps=steps,
        stall_s=stall_s,
        held_s=hidden_s,
        sealed_s=sealed_s,
        replicated=replicated,
        local_restore_s=local_s,
        peer_restore_s=local_s + transfer_s,
        flush_s=memory.node_gb / memory.storage_gb_s if memory.storage_gb_s else save_s,
    )


def why_off(scenario: Scenario) -> Literal["", "setting", "downtime", "size", "limit"]:
    """Why the simulated run takes no snapshots; "" if it does."""
    wanted, node_gb = scenario.config.checkpoint, scenario.memory.node_gb
    if not wanted.memory:
        return "setting"
    if scenario.downtime:
        return "downtime"
    if not node_gb:
        return "size"
    copies = 4 if _replicates(scenario, wanted) else 2
    return "limit" if 0 < wanted.memory_limit_gb < copies * node_gb else ""


def memory_inputs(scenario: Scenario, preset: Preset) -> list[SnapshotInput]:
    """The figures behind `memory_costs`, each with where it comes from."""
    costs = memory_costs(scenario)
    if costs is None:
        return []
    usual = Memory.model_validate(preset.scenario.get("memory", {}))
    found: list[SnapshotInput] = []
    for name, value in scenario.memory:
        item = SnapshotInput(name=name, value=value, origin="assumed", source="")
        if name == "storage_gb_s" and not value:
            rate = scenario.memory.node_gb / costs.flush_s if costs.flush_s else 0.0
            item.update({"value": rate, "origin": "implied"})
        elif value != getattr(usual, name):
            item["origin"] = "given"
        elif name in preset.memory_sources:
            item.update({"origin": "preset", "source": preset.memory_sources[name]})
        found.append(item)
    return found


def _replicates(scenario: Scenario, wanted: Checkpoint) -> bool:
    return wanted.memory_replicate and scenario.nodes > 1
