"""Continues a restarted program from the newest complete checkpoint of its run."""

from __future__ import annotations

from ciuic_hook.imports import after_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType

_ADAPTERS = {
    "transformers.trainer": "trainer",
    "lightning.pytorch.trainer.trainer": "lightning",
    "pytorch_lightning.trainer.trainer": "lightning",
    "deepspeed.runtime.engine": "deepspeed",
    "torch": "overwriting",
}


def install() -> None:
    """Wait for the frameworks; nothing else is imported before one of them is."""
    for name in _ADAPTERS:
        after_import(name, _adapt)
    for name in ("transformers", "lightning", "pytorch_lightning"):
        after_import(name, _expect_training)
    after_import("torch", _configure_watch)


def _adapt(module: ModuleType) -> None:
    from importlib import import_module

    from ciuic_hook.resume.job import current_job

    job = current_job()
    if job is not None:
        import_module(f"{__name__}.{_ADAPTERS[module.__name__]}").install(job, module)


def _configure_watch(_module: ModuleType) -> None:
    from ciuic_hook._runtime.numerics import watch
    from ciuic_hook.resume.entries import Kind, newest
    from ciuic_hook.resume.job import current_job

    job = current_job()
    if job is not None:
        settings, restart = job.settings, newest(job.entries(), Kind.RESTART)
        chooses = not (settings.automatic or settings.pattern or job.at == (1, 1))
        watch.stops, watch.resumed = settings.stop_on_nan, chooses or bool(restart and restart.path)


def _expect_training(_module: ModuleType) -> None:
    from ciuic_hook.resume import listing
    from ciuic_hook.resume.entries import Kind, of_kind
    from ciuic_hook.resume.job import current_job

    job = current_job()
    if job is not None:
        job.report(job.entry(Kind.IMPORTED, serial=0))
        starts = [item for item in of_kind(job.entries(), Kind.STARTED) if item.framework == "trainer"]
        begun = {item.training for item in starts if (item.at, item.launch) == (job.at, job.launch)}
        listing.excuse({item.folder for item in starts if item.training not in begun})
