"""Fits a heartbeat's JSON into its file. What nothing acts on is dropped first, and then free text is cut."""

import base64
import json
import zlib
from collections.abc import Iterator
from typing import Any

# The entries of `health` that the supervisor or another agent acts on, each with its fields that only inform.
# An entry that is in neither table is kept like these.
NEEDED_HEALTH: dict[str, tuple[str, ...]] = {
    "cold": (),
    "comparison": (),
    "disk": (),
    "edited": (),
    "folder": (),
    "gpus": (),
    "memory": (),
    "network": (),
    "preflight": ("notes", "problems", "write_ms", "offset_s"),
    "runaway_output": (),
    "save_due": (),
    "snapshots": (),
    "times": (),
    "unfit": (),
}
INFORMATIVE_HEALTH = frozenset({"stage", "timed"})
QUOTED_NOTES = 3  # the last ones, which the supervisor gives as the reason why an agent has left
PACKED = "packed_workers"  # all workers, compressed; `workers` is then empty
_SHORTENED = "beat: shortened to fit"
_TEXT_BYTES = 72  # more than any message code or address
_QUOTED_LISTS = {"runaway_output": "files"}
_QUOTED_ITEMS = 4
_DEFAULTS = {"micro_step": 0, "tokens": 0, "exit_code": None, "exit_age_s": 0.0, "os_state": ""}


def shortened(value: dict[str, Any], limit: int) -> bytes:
    """The body without as much as it takes to fit `limit` bytes; longer if nothing suffices. Changes `value`."""
    body = b""
    for _ in _reductions(value, limit):
        if len(body := _dumped(value)) <= limit:
            break
    return body


def unpacked(packed: str) -> Any:
    """The workers under `PACKED`. Raises ValueError."""
    try:
        return json.loads(zlib.decompress(base64.b85decode(packed)))
    except zlib.error as error:
        raise ValueError(error) from error


def _reductions(value: dict[str, Any], limit: int) -> Iterator[None]:
    """Shortens `value` in steps, the least harmful first."""
    yield
    quoted = list(value["notes"][-QUOTED_NOTES:]) if value["done_code"] is not None else []
    value["notes"] = quoted or [_SHORTENED]
    value["health"] = {
        name: facts for name, facts in value["health"].items() if name not in INFORMATIVE_HEALTH
    }
    entries = {name: facts for name, facts in value["health"].items() if isinstance(facts, dict)}
    for name, facts in entries.items():
        for key in NEEDED_HEALTH.get(name, ()):
            facts.pop(key, None)
    workers = value["workers"]
    for worker in workers:
        for key, default in _DEFAULTS.items():
            if worker[key] == default:
                del worker[key]
    yield
    for worker in workers:
        worker["spent"] = {}
        worker.pop("details", None)
        if "save_error" in worker:
            worker["save_error"] = worker["save_error"][:40].encode("ascii", "replace").decode()
    yield
    for name, key in _QUOTED_LISTS.items():
        if key in entries.get(name, ()):
            entries[name][key] = entries[name][key][:_QUOTED_ITEMS]
    value["notes"], value["health"] = _clipped(value["notes"]), _clipped(value["health"])
    yield
    yield from _fewer_details(workers)
    yield from _last_resorts(value, limit)


def _fewer_details(workers: list[dict[str, Any]]) -> Iterator[None]:
    for worker in workers:
        for key in ("spent", "busy", "quiet_s", "stopped_process"):  # every reader has defaults for these
            worker.pop(key, None)
        worker["loss"] = worker["loss"] and float(f"{worker['loss']:.5g}")
        worker |= {key: round(worker[key], 1) for key in ("idle_s", "exit_age_s") if key in worker}
    yield
    for worker in [worker for worker in workers if "stopped_s" in worker][1:]:
        del worker["stopped_s"]
    measured = [worker for worker in workers if "inactive_s" in worker]
    for worker in sorted(measured, key=lambda worker: worker["inactive_s"])[1:]:
        del worker["inactive_s"]
    yield


def _last_resorts(value: dict[str, Any], limit: int) -> Iterator[None]:
    """Compresses the workers. Only health that does not fit even then is dropped, and a note names it."""
    workers, health = value["workers"], value["health"]
    value["workers"] = []
    if workers:
        value[PACKED] = base64.b85encode(zlib.compress(json.dumps(workers).encode())).decode()
    while health and len(_dumped(value)) > limit:
        largest = max(health, key=lambda name: len(json.dumps(health[name])))
        del health[largest]
        value["notes"].insert(0, f"beat: health entry {largest} did not fit")
    yield


def _clipped(item: Any) -> Any:
    """With every text cut, also in a message's arguments. Policy reads a message's codes and numbers, which stay."""
    if isinstance(item, dict):
        return {key: _clipped(part) for key, part in item.items()}
    if isinstance(item, list | tuple):
        return [_clipped(part) for part in item]
    if isinstance(item, str):
        item = item[:_TEXT_BYTES]
        while len(_json(item)) > _TEXT_BYTES + len('""'):
            item = item[:-1]
    return item


def _dumped(value: dict[str, Any]) -> bytes:
    return _json({"version": 1, **value})


def _json(item: object) -> bytes:
    return json.dumps(item, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")
