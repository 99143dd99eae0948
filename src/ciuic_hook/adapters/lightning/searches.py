"""Lightning's searches for a learning rate or batch size. Each start repeats them, maybe with another result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ciuic_hook.adapters.common.identity import searched_names
from ciuic_hook.resume.checking import Checker
from ciuic_hook.shared.log import note

# Of the whole process, since a script may pass a result to any later training.
_results: list[str] = []
_names: set[str] = set()


def record_search(finder: Any) -> None:
    if (found := getattr(finder, "optimal_lr", None)) is not None:
        _results.append(repr(found.results))
        _names.update(searched_names(finder))


def keep_rates(module: Any, checker: Checker) -> dict[str, Any]:
    """Undo the effect of searches whose results differ from an earlier start's. Returns what later starts need."""
    if not _results:
        return {}
    first = checker.private.get("rates", {})
    differs = checker.keeps_changes and checker.has_record and first.get("results") != _results
    rates: dict[str, Any] = {"results": None if differs else list(_results)}
    for place, values in {"model": vars(module), "hparams": module.hparams}.items():
        for name in _names:
            if isinstance(values, dict) and isinstance(values.get(name), float):
                key = f"{place}.{name}"
                values[name] = rates[key] = first.get(key, values[name]) if differs else values[name]
    if differs and not checker.ignores_rate and module.trainer.is_global_zero:
        note("the learning rate search has another result than before; the checkpoint's rate is kept")
    checker.ignores_rate = differs
    return rates


def pending_resume(trainer: Any) -> Callable[[], None]:
    """A search ends by loading its own file, which drops a half-loaded checkpoint. The result puts that back."""
    connector = vars(trainer._checkpoint_connector)  # noqa: SLF001
    pending = {name: connector[name] for name in ("_ckpt_path", "_loaded_checkpoint")}

    def put_back() -> None:
        if pending["_loaded_checkpoint"]:
            connector.update(pending)
            trainer.fit_loop._combined_loader = None  # noqa: SLF001 - only a new one loads its position

    return put_back
