"""What the hook does when Python starts. Most processes of a job are no ranks, so the rest is imported on demand."""

from __future__ import annotations

import atexit
import os
import sys

from ciuic_hook import this_process
from ciuic_hook.shared import process_role, sources
from ciuic_hook.shared.imports import after_import
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.proc import RESOURCE_TRACKER, read_file
from ciuic_hook.shared.process_role import origin
from ciuic_hook.this_process import current, is_child, register, registration
from ciuic_hook.warm import process as warm_process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType, TracebackType
    from typing import Any

# The program's module -> our function that instruments it.
_FRAMEWORKS = {
    "torch": "adapters.torch.instrument.instrument",
    "safetensors.torch": "adapters.torch.instrument.instrument_saver",
    "torch.distributed.checkpoint.state_dict_saver": "adapters.torch.dcp.instrument",
    "torch.distributed.checkpoint.state_dict_loader": "adapters.torch.dcp.instrument",
    "torch.distributed.fsdp.sharded_grad_scaler": "adapters.torch.instrument.instrument_scaler",
    "accelerate.accelerator": "adapters.accelerate.accelerator.instrument",
    "accelerate.data_loader": "adapters.accelerate.accelerator.instrument_loaders",
    "transformers.trainer": "adapters.hugging_face.trainer.instrument",
    "lightning.pytorch.trainer.trainer": "adapters.lightning.trainer.instrument",
    "pytorch_lightning.trainer.trainer": "adapters.lightning.trainer.instrument",
    **dict.fromkeys(
        ("lightning.fabric.fabric", "lightning_fabric.fabric"), "adapters.lightning.fabric.instrument"
    ),
    "deepspeed.runtime.engine": "adapters.deepspeed.engine.instrument",
    "deepspeed.runtime.pipe.engine": "adapters.deepspeed.engine.instrument_pipeline",
    **dict.fromkeys(
        ("transformers", "lightning", "pytorch_lightning"), "resume.output_dir_check._expect_training"
    ),
    **dict.fromkeys(("wandb", "swanlab"), "adapters.common.trackers.instrument"),
    "argparse": "adapters.common.settings.instrument_parser",
    **dict.fromkeys(
        ("hydra.core.utils", "swift.megatron.trainers.base"), "adapters.common.settings.instrument"
    ),
    "torchtitan.trainer": "adapters.torchtitan.trainer.instrument",
}
# The same, for what needs pids that the agent can see.
_PROCESSES = {
    "torch.distributed.distributed_c10d": "adapters.torch.distributed.watch_process_group",
    "torch.distributed.c10d_logger": "shared.measuring.collectives.instrument",
    "torch.multiprocessing.spawn": "adapters.torch.distributed.watch_spawn",
    "torch.utils.file_baton": "adapters.torch.build_locks.instrument",
}


def start() -> None:
    """Called by `sitecustomize`."""
    if origin.pid or not process_role.directory() or process_role.is_ciuic():
        return
    if RESOURCE_TRACKER in read_file("self", "cmdline"):  # it must outlive a kill of its owner's group
        attempt("releasing shared memory", os.setpgid, 0, 0)
    if (live := os.environ.get(process_role.LIVE_VARIABLE)) and os.path.realpath("/proc/self/fd/1").endswith(
        live
    ):
        this_process.write_by_line()
    this_process.unreported = not os.path.isdir(process_role.directory()) or not process_role.node()
    if not this_process.unreported and process_role.has_private_pids():
        note("ranks in a container with its own process ids are not reported")
        this_process.unreported = True
    attempt("recording the code", sources.watch)
    _await_frameworks()
    if this_process.unreported:
        return
    origin.pid, origin.spawned = os.getpid(), process_role.is_multiprocessing_child()
    this_process.environment.update(os.environ)
    _watch_children()
    _watch_exceptions()
    atexit.register(attempt, "shortening the exit", _shorten_exit)  # it runs after the program's handlers
    atexit.register(_clear_uncaught)
    atexit.register(attempt, "exit reporting", _leave_status)
    _await_frameworks(_PROCESSES)
    if "CIUIC_SIGTERM_DELAY_S" in os.environ:
        attempt(
            "saving on preemption", lambda: after_import("signal", _load("runtime.preemption").instrument)
        )
    if origin.spawned or process_role.is_launcher(origin.pid):
        return
    if process_role.started_by_launcher() or process_role.started_by_srun():
        register()
    elif process_role.started_by_first_rank():
        register(sibling=True)
        return
    attempt("warm restart", _prepare_warm_restart)


def _prepare_warm_restart() -> None:
    if warm_process.is_wanted():
        this_process.warm = warm_process.Process(_moved, _parked)
        this_process.warm.start()


def _parked() -> None:
    attempt("reporting the parking", lambda: _load("resume.run_context").report_parking(over=True))
    if registration():
        register()


def _moved(restarted: bool) -> None:
    """The program goes on in a fork. `restarted`: in a new generation."""
    origin.pid = os.getpid()
    if registration() is not None:
        from ciuic_hook.runtime.rank import after_fork

        after_fork()
        register()
    if not restarted:
        attempt("reporting the parking", lambda: _load("resume.run_context").report_parking(over=False))
    for prepare in this_process.each_start if restarted else ():
        attempt("resuming", prepare)


def _load(module: str) -> Any:
    return __import__(f"ciuic_hook.{module}", fromlist=["_"])


def _await_frameworks(adapters: dict[str, str] = _FRAMEWORKS) -> None:
    for name, path in adapters.items():
        after_import(name, _adapter(*path.rsplit(".", 1)))


def _adapter(module: str, function: str) -> Callable[[ModuleType], object]:
    return lambda target: getattr(_load(module), function)(target)  # noqa: PLW0108 - imports it only then


def page_for_program() -> str | None:
    """For `ciuic_progress`: the progress record in which the program reports by itself.

    Empty in a helper of a rank; None if the hook is not active.
    """
    if not origin.pid:
        return None
    rank = register(source=_load("shared.record").Source.PROGRAM)
    if rank is not None:
        return rank.record.page
    return "" if process_role.OWNER_VARIABLE in os.environ else None


def _watch_children() -> None:
    """A rank that a signal kills cannot report it; `subprocess` and `multiprocessing` learn it here."""
    wait = os.waitpid
    exists = os.path.exists

    def waitpid(pid: int, options: int, /) -> tuple[int, int]:
        child, status = wait(pid, options)
        if child and exists(
            path := os.path.join(process_role.directory(), f"{process_role.node()}-p{child}.json")
        ):
            attempt("exit reporting", lambda: _load("runtime.exits").report_child(path, status))
        return child, status

    os.waitpid = waitpid


def _watch_exceptions() -> None:
    previous = sys.excepthook

    def excepthook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        attempt("exception reporting", _report, error)
        previous(kind, error, trace)
        attempt("exception reporting", _end_soon, error)

    sys.excepthook = excepthook


def _end_soon(error: BaseException) -> None:
    threads = sys.modules["threading"].enumerate() if "threading" in sys.modules else ()
    ends = current() is not None or (not is_child() and sum(not item.daemon for item in threads) > 1)
    if ends and (uncaught := _load("runtime.uncaught")).exception() is error:
        uncaught.end_in_background()


def _shorten_exit() -> None:
    if registration() is not None and (uncaught := _load("runtime.uncaught")).exception() is not None:
        uncaught.skip_collections()


def _report(error: BaseException) -> None:
    """A rank may fail before anything has shown that it is one. A script's helper command may fail harmlessly."""
    rank = current()
    if rank is None and not is_child() and not process_role.is_launcher(origin.pid) and _is_only_process():
        rank = register()
    if rank is not None:
        _load("runtime.exits").report_exception(rank, error)
    elif not (
        is_child() or sys.argv[0] == "-c" or isinstance(error, BrokenPipeError)
    ):  # a probe, or `| head`
        atexit.unregister(_clear_uncaught)
        text = text if len(text := str(error)) <= 1000 else f"{text[:180]} …\n{text[-800:]}"
        with open(process_role.uncaught_path(process_role.directory(), process_role.node()), "wb") as file:
            name = process_role.program(os.getpid())
            file.write(f"{name}\n{type(error).__name__}\n{text}".encode(errors="replace"))


def _leave_status() -> None:
    """A shell may drop the exit code of a rank's parent."""
    if os.path.exists(
        path := process_role.status_path(process_role.directory(), process_role.node(), os.getpid())
    ):
        _load("runtime.exits").write_status_on_exit(path)


def _clear_uncaught() -> None:
    """An earlier process's exception was not the end of the script."""
    if not is_child():
        try:  # noqa: SIM105 - contextlib is slow to import
            os.remove(process_role.uncaught_path(process_role.directory(), process_role.node()))
        except OSError:
            pass


def _is_only_process() -> bool:
    """Whether a launcher such as `accelerate launch` started this process as its single rank."""
    return process_role.is_launcher(os.getppid()) and process_role.program(os.getpid()) != "-c"
