"""Which GPUs belong to a job, and which of NVML's events and figures are hardware faults. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

from ciuic.formats.protocol.gpu_health import LOST, RESET_REQUIRED, FaultKind, GpuFault, query_errors
from ciuic.formats.protocol.gpu_recovery import DRAIN_AND_RESET

# Xids for which NVIDIA's catalogue prescribes a reset, a reboot or a repair; a test compares them with our failure
# catalogue. 144 to 150 and 154 are missing because an event carries only the number, not the severity: when they are
# fatal, the recovery action or the link state shows it.
HARDWARE_XIDS = frozenset(
    {46, 48, 54, 62, 64, 74, 79, 95, 109, 110, 119, 120, 136, 140, 143, 151, 155, 156, 158}
    | {167, 169, 171, 172, 173, 175}
)
_DENIED = "Insufficient Permissions"
_LINK_DOWN_S = 0.9  # just under the sampling period: a link that is back in the next sample has recovered

Figures = Mapping[str, Any]
_Gpu = TypeVar("_Gpu", bound=Figures)


def accessible(gpus: Sequence[_Gpu]) -> list[_Gpu]:
    """Without the GPUs that a device cgroup denies: NVML may still list them, but CUDA does not count them."""
    return [gpu for gpu in gpus if gpu.get("handle_problem") != _DENIED]


def visible(gpus: Sequence[_Gpu], names: str) -> list[_Gpu]:
    """The GPUs that CUDA_VISIBLE_DEVICES=`names` selects, in its order: by number, UUID or UUID prefix."""
    allowed = accessible(gpus)
    found: list[_Gpu] = []
    for name in filter(None, map(str.strip, names.split(","))):
        if name.isdecimal():
            matches = allowed[int(name) : int(name) + 1]
        else:
            matches = [gpu for gpu in allowed if gpu.get("uuid") == name]
            matches = matches or [gpu for gpu in allowed if gpu.get("uuid", "").startswith(name)]
        if len(matches) == 1 and matches[0] not in found:
            found += matches
    return found


class GpuHistory:
    """Compares each sample with the earlier ones, so that what was there at the start is no fault.

    `pending_remap_fails`: a pending row remapping fails the check before a restart, as it fails preflight.
    """

    def __init__(self, *, pending_remap_fails: bool) -> None:
        self._pending_remap_fails = pending_remap_fails
        self._known: dict[int, dict[str, Any]] = {}  # by index: the last readable value of each figure
        self._up_links: set[tuple[int, int]] = set()  # (GPU, link) that were up at some time
        self._down_since: dict[tuple[int, int], float] = {}

    def faults(self, sample: Sequence[Figures], now: float, *, stopped: bool) -> list[GpuFault]:
        """The faults in this sample.

        `stopped`: training has stopped anyway, so what would not justify interrupting it counts too.
        """
        found: list[GpuFault] = []
        missing = {index for index, known in self._known.items() if "uuid" in known}
        for gpu in sample:
            index = gpu["index"]
            known = self._known.setdefault(index, {})
            if "uuid" in gpu and known.get("uuid", gpu["uuid"]) != gpu["uuid"]:
                continue  # the driver has renumbered the GPUs: this one is not ours
            missing.discard(index)
            kinds = [*_changes(known, gpu), *self._links(gpu, now, stopped=stopped)]
            if stopped and not kinds:
                kinds += self._unfit(known, gpu)
            found += [GpuFault(gpu=index, kind=kind, detail=str(detail)) for kind, detail in kinds]
            known.update(gpu)
        if stopped:
            found += [GpuFault(gpu=index, kind=FaultKind.LOST) for index in sorted(missing)]
        return found

    def _links(self, gpu: Figures, now: float, *, stopped: bool) -> Iterator[tuple[FaultKind, object]]:
        for link, up in enumerate(gpu.get("nvlink_up", ())):
            key = (gpu["index"], link)
            if up:
                self._up_links.add(key)
                self._down_since.pop(key, None)
            elif up is not None and key in self._up_links:
                since = self._down_since.setdefault(key, now)
                if stopped or now - since >= _LINK_DOWN_S:
                    yield FaultKind.NVLINK_DOWN, link

    def _unfit(self, known: Figures, gpu: Figures) -> Iterator[tuple[FaultKind, object]]:
        # A container that loses its device rules gets such errors too, while running workers continue.
        if "uuid" in known and (error := gpu.get("handle_problem")):
            yield FaultKind.UNUSABLE, error[:40]
        contained = gpu.get("recovery_action") == DRAIN_AND_RESET
        if self._pending_remap_fails and known and not contained and gpu.get("remapped", {}).get("pending"):
            yield FaultKind.REMAP_PENDING, ""


def _changes(known: Figures, gpu: Figures) -> Iterator[tuple[FaultKind, object]]:
    before = {**gpu, **known}  # a figure that is read for the first time has not changed
    errors = query_errors(gpu)
    if LOST in errors:
        yield FaultKind.LOST, ""
    if (count := gpu.get("ecc_uncorrected", 0) - before.get("ecc_uncorrected", 0)) > 0:
        yield FaultKind.ECC, count
    if gpu.get("remapped", {}).get("failed") and not before["remapped"]["failed"]:
        yield FaultKind.REMAP_FAILED, ""
    if RESET_REQUIRED in errors:
        yield FaultKind.RECOVERY_ACTION, "gpu reset"
    elif gpu.get("recovery_action", "none") not in {"none", before.get("recovery_action")}:
        yield FaultKind.RECOVERY_ACTION, gpu["recovery_action"]
    failures = zip(gpu.get("nvlink_failures", ()), before.get("nvlink_failures", ()), strict=False)
    for link, (new, old) in enumerate(failures):
        if new is not None and old is not None and new > old:
            yield FaultKind.NVLINK_RECOVERY, link
