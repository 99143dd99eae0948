"""Continues a program's logs after a restart: TensorBoard and CSV files in their folder, W&B and SwanLab by an id.

A file `ID.ATTEMPT-GENERATION` in the run directory records that a start has opened a run, so no start opens one twice.
This may be imported before torch, and so does without `patching`.
"""

from __future__ import annotations

import csv
import functools
import hashlib
import inspect
import itertools
import multiprocessing
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic_hook.shared import process_role
from ciuic_hook.shared.log import attempt, note
from ciuic_hook.shared.run_name import unique_name

_ROWS, _ASIDE = "metrics.csv", "metrics.csv.ciuic"
_PLACE = ("project", "entity", "workspace")
_IDENTITY = ("name", "experiment_name", "group", "job_type", "config")
_OWN_CHOICE = {
    "wandb": ("run_id", "resume_from", "fork_from", "sweep_id", "launch"),
    "swanlab": ("run_id", "run_resume", "run_parallel", "parallel", "load"),
}


def instrument(tracker: Any) -> None:
    original = tracker.init

    @functools.wraps(original)
    def init(*args: Any, **kwargs: Any) -> Any:
        claim = attempt("continuing tracker runs", _claim, tracker, original, args, kwargs)
        if not claim:
            return original(*args, **kwargs)
        run_id = os.path.basename(claim).partition(".")[0]
        try:
            run = original(*args, **{**kwargs, "id": run_id, "resume": "allow"})
        except Exception as error:  # the run may have been deleted at the service
            note(f"{tracker.__name__} did not open run {run_id} ({type(error).__name__}); trying a new one")
            attempt("continuing tracker runs", os.remove, claim)
        else:
            if tracker.__name__ == "wandb":
                attempt("changing a resumed run's config", _allow_changes, run)
            return run
        return original(*args, **kwargs)

    tracker.init = init


def _claim(tracker: Any, init: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """The file that reserves this call's id; empty if the call is left alone."""
    signature = inspect.signature(init)
    positional = dict(zip(signature.parameters, args))
    given = {key: value for key, value in {**positional, **kwargs}.items() if value is not None}
    able = "resume" in signature.parameters and "id" not in positional and "CIUIC_RUN_DIR" in os.environ
    if not able or _user_decides(tracker.__name__, given) or _opens_none(tracker, given, signature):
        return ""
    # Reading the generation parks the copy for warm restarts, before anything is claimed.
    start = f"{os.environ['CIUIC_ATTEMPT']}-{os.environ['CIUIC_GENERATION']}"
    run_dir = os.environ["CIUIC_RUN_DIR"]
    owner = _digest(unique_name(run_dir), tracker.__name__, _process(), *map(given.get, _PLACE))
    folder = os.path.join(run_dir, "trackers", owner)
    os.makedirs(folder, exist_ok=True)
    with open("/proc/self/cmdline", "rb") as file:
        identity = _digest(owner, file.read(), *map(given.get, _IDENTITY))
    # A sole run is continued even if its name has the time in it, or the arguments have the checkpoint.
    known = {name.partition(".")[0] for name in os.listdir(folder)}
    ids = itertools.chain(known if len(known) == 1 else (), (_digest(identity, n) for n in itertools.count()))
    return next(filter(_create, (os.path.join(folder, f"{run_id}.{start}") for run_id in ids)))


def _user_decides(name: str, given: dict[str, Any]) -> bool:
    """Whether there is an id, or another resume mode than "allow", which Lightning and Trainer pass without an id."""
    settings = given.get("settings") or {}
    settings = settings if isinstance(settings, dict) else vars(settings)
    if "run" in settings:  # SwanLab's
        settings = settings["run"].model_dump(exclude_unset=True)
    allowing = (None, "", "allow", *(("true", "True", True) if name == "swanlab" else ()))
    keys = ("id", *_OWN_CHOICE[name])
    variables = {key: os.environ.get(f"{name}_{key}".upper()) for key in (*keys, "resume")}
    sources = (given, settings, variables)
    return any(any(map(source.get, keys)) or source.get("resume") not in allowing for source in sources)


def _opens_none(tracker: Any, given: dict[str, Any], signature: inspect.Signature) -> bool:
    """Whether the call opens no run that can be continued. SwanLab with a `logdir` resumes only in the cloud."""
    mode = given.get("mode") or os.environ.get(f"{tracker.__name__.upper()}_MODE") or "online"
    if mode == "disabled" or ("logdir" in signature.parameters and mode not in ("cloud", "online")):
        return True
    return tracker.__name__ == "wandb" and tracker.run is not None and not given.get("reinit")


def _process() -> tuple[object, ...]:
    """What tells this process from the others of the job, and is the same at every start."""
    names = ("RANK",) if "RANK" in os.environ else ("SLURM_PROCID", "NODE_RANK", "LOCAL_RANK")
    return (
        process_role.program(os.getpid()),
        multiprocessing.current_process().name,
        *map(os.environ.get, names),
    )


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode(errors="replace")).hexdigest()[:21]  # as long as SwanLab's ids


def _create(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o644))
    except FileExistsError:
        return False
    return True


def _allow_changes(run: Any) -> None:
    """A resumed run has its earlier config, and W&B raises if the program sets another value, such as a new path."""
    if run.resumed:
        config: Any = type(run.config)
        update = config.update
        config.update = lambda self, d, allow_val_change=None: update(self, d, True)  # noqa: ARG005
        config.__setitem__ = config.__setattr__ = lambda self, key, value: update(self, {key: value}, True)


def keep_rows(original: Callable[..., None], writer: Any, /, log_dir: str) -> None:
    """Lightning deletes `metrics.csv` before the training is recognized, so a restart moves it aside first."""
    restarted = any(os.environ.get(name, "1") != "1" for name in ("CIUIC_ATTEMPT", "CIUIC_GENERATION"))
    if restarted and os.path.exists(f"{log_dir}/{_ROWS}") and not os.path.exists(f"{log_dir}/{_ASIDE}"):
        attempt("keeping logged rows", os.rename, f"{log_dir}/{_ROWS}", f"{log_dir}/{_ASIDE}")
    original(writer, log_dir)


def continue_trainer(trainer: Any, training: str, pending: dict[str, Any]) -> None:
    """After `on_train_begin`. `pending`: what the resume repeats of its own step."""
    step = trainer.state.global_step + (not pending.get("flags", {}).get("should_log"))
    for item in trainer.callback_handler.callbacks:
        if getattr(item, "tb_writer", None) and (first := _continue(item.tb_writer, training, "", step)):
            (item if hasattr(item, "logging_dir") else trainer.args).logging_dir = first


def continue_lightning(trainer: Any, job: Any) -> None:
    """On every rank, once the checkpoint is loaded. The default folder for checkpoints follows the first logger's."""
    start, step, moved = job.starts[-1], trainer.fit_loop.epoch_loop._batches_that_stepped, ("", "")  # noqa: SLF001
    step += trainer.global_step > step  # a checkpoint within an epoch precedes that count
    for index, item in enumerate(trainer.loggers):
        if trainer.is_global_zero and hasattr(type(item), "_get_next_version"):
            place = (index, isinstance(new := item.version, int) or new)
            if first := attempt("continuing a log", _continue, item.experiment, start.training, place, step):
                item._version = int(first.rpartition("/version_")[2].partition("/")[0])  # noqa: SLF001
                moved = moved if index else (f"/version_{new}/", f"/version_{item.version}/")
    moved = moved if (*job.at, job.launch) == (1, 1, "0") else trainer.strategy.broadcast(moved)
    for item in (item for item in trainer.checkpoint_callbacks if getattr(item, "dirpath", None)):
        item.dirpath = item.dirpath.replace(*moved)


def _continue(writer: Any, training: str, place: object, step: int) -> str:
    """Continue at `step` in the folder of the training's first start. Returns that folder if it is another one."""
    folder, records = os.path.abspath(writer.log_dir), Path(os.environ["CIUIC_RUN_DIR"], "trackers")
    name = f"{training}.{_digest(place, folder.rpartition('/version_')[0] or Path(folder).parent)}.folder"
    known = {item.name: item.read_text() for item in records.glob("*.folder")}
    if not os.path.isdir(first := known.get(name, "")):
        records.mkdir(exist_ok=True)
        (records / name).write_text(folder)
        Path(folder, _ASIDE).unlink(missing_ok=True)
        return ""
    others = {key.partition(".")[0] for key in known if known[key] == first} - {training}  # keep their steps
    if hasattr(writer, "metrics_keys"):
        _continue_rows(writer, first, sys.maxsize if max(others, default="") > training else step)
    else:
        writer.close()
        writer.log_dir, event = first, sys.modules[type(writer).__module__].Event
        for _ in range(0 if others else 2):  # as `purge_step`, but TensorBoard ignores a run's first marker
            writer._get_file_writer().add_event(event(session_log={"status": "START"}), step)  # noqa: SLF001
    for pattern in (f"events.out.tfevents.*.{os.getpid()}.*", "hparams.yaml") if folder != first else ():
        for item in Path(folder).glob(pattern):
            item.unlink()
    if folder != first and not os.listdir(folder):
        os.removedirs(folder)
    return first if folder != first else ""


def _continue_rows(writer: Any, folder: str, step: int) -> None:
    """Only rows with an epoch are known to count training steps. The others may have an axis of their own."""
    if (path := Path(folder, _ROWS)).exists():
        path.unlink() if Path(folder, _ASIDE).exists() else path.rename(Path(folder, _ASIDE))
    text = aside.read_text() if (aside := Path(folder, _ASIDE)).exists() else ""
    rows = list(csv.DictReader(text[: text.rfind("\n") + 1].splitlines(keepends=True)))
    steps = {index: float(row["step"]) for index, row in enumerate(rows) if row.get("epoch")}
    kept = max((index + 1 for index in steps if steps[index] < step), default=0)
    last = max(steps.values(), default=-2) + 1
    writer.metrics = rows[:kept] + [row for row in rows[kept:] if not step <= float(row["step"]) <= last]
    writer.log_dir, writer.metrics_file_path, writer.metrics_keys = folder, str(path), []
    writer.save()
    aside.unlink(missing_ok=True)
