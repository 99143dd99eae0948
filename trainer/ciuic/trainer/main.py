"""Entry of a worker: set up, train, leave with the agreed exit code.

Runs as `python -P -m ciuic.trainer`, or is called in a process forked after `ciuic.trainer.preload` was imported.
"""

import argparse
import os
import sys
import traceback
from contextlib import closing
from pathlib import Path

from ciuic.states import ExitCode, Phase
from ciuic.system.installation import TRAINER_MODULES, missing_extra
from ciuic.trainer.runtime.config import read_config, wanted_accelerator
from ciuic.trainer.runtime.debug_dump import offer_evidence
from ciuic.trainer.runtime.errors import ConfigError, TrainerError
from ciuic.trainer.runtime.log import configure
from ciuic.trainer.runtime.stop import install
from ciuic.trainer.runtime.worker import Worker, worker_from_environment
from ciuic_hook.shared.progress import ProgressRecord
from ciuic_progress import StopFlag, page_from_environment


def main() -> int:
    """Train; returns the exit code. Never raises: an exception goes to stderr and, short, into the page.

    The caller must leave the process with `os._exit` (see `trainer/ciuic/trainer/__main__.py`).
    """
    stop = install()
    page = page_from_environment()
    offer_evidence()
    try:
        given = _parse()
        worker = worker_from_environment(os.environ, given.run_dir)
        configure(worker.rank, supervised=worker.supervised)
        return int(_run(worker, given.config, page, stop))
    except TrainerError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)  # noqa: T201
        page.exception(type(error).__name__, str(error))
        return int(error.code)
    except Exception as error:  # the edge of the process: whatever it was, the supervisor must learn of it
        traceback.print_exc()
        page.exception(type(error).__name__, traceback.format_exception_only(error)[-1].strip())
        return int(ExitCode.FAILED)


def _parse() -> argparse.Namespace:
    """The command line of a start without an agent; both options are None under an agent."""
    parser = argparse.ArgumentParser(prog="python -P -m ciuic.trainer", description="Train one run.")
    parser.add_argument("--config", type=Path, help="recipe to train when no node agent started us")
    parser.add_argument("--run-dir", type=Path, help="directory for checkpoints and metrics, made if missing")
    # A forked worker has its parent's command line, which is not for us.
    return parser.parse_args([] if "CIUIC_RUN_DIR" in os.environ else None)


def _run(worker: Worker, recipe: Path | None, page: ProgressRecord, stop: StopFlag) -> ExitCode:
    """Build everything, train, and close the communicators in an agreed end."""
    page.mark(step=0, phase=Phase.START)
    config = read_config(worker, recipe)
    if problem := missing_extra(*TRAINER_MODULES):
        raise ConfigError(problem)
    # Read when DeepSpeed is imported; in a forked worker that has happened, with the agent's choice.
    os.environ.setdefault("DS_ACCELERATOR", wanted_accelerator(config))
    from ciuic.trainer import libraries  # noqa: F401 - already imported in a forked worker
    from ciuic.trainer.assembly import assemble, plan
    from ciuic.trainer.modeling.attention import preferred_kernels
    from ciuic.trainer.runtime.distributed import Ranks
    from ciuic.trainer.runtime.timeouts import collective_timeout_s

    given = plan(config, worker.run, ranks=worker.world_size)
    ranks = Ranks(
        worker,
        accelerator=wanted_accelerator(config),
        timeout_s=collective_timeout_s(config) if worker.supervised else config.deepspeed.timeout_s,
        # Sooner than the supervisor's limit for the start: who is missing can only be told from here.
        patience_s=config.monitor.start_s / 2,
    )
    try:
        training, progress = assemble(given, worker, ranks, page, stop)
        with closing(training.metrics), preferred_kernels(ranks.device):
            code = training.train(progress)
    except TrainerError:
        ranks.leave()  # from here on every rank comes to the same end at the same place
        raise
    page.enter(Phase.EXIT)
    ranks.leave()
    return code
