"""Small programs that run on forked ranks in place of the trainer."""

import json
import os
import sys
import traceback
from pathlib import Path


def ranks_of(bench, size: int, name: str = "run", **sections):
    """A bench with any number of ranks."""
    return bench(name, world_size=size, batch={"global_batch_size": 2 * size}, **sections)


def start(run, program: str, **arguments):
    """Start `module:function` on the ranks of a bench. It is called with the worker, the ranks and the arguments."""
    line = f"from tests.trainer.runtime.programs import main; main({program!r}, {arguments!r})"
    return run.start(CIUIC_TEST_BEFORE=line)


def results(run, program: str, **arguments) -> list:
    """What the program returns on each rank."""
    return finish(run, start(run, program, **arguments))


def finish(run, generation) -> list:
    assert generation.codes() == [0] * run.world_size, generation.text()
    return [json.loads(_result(run.run.path, rank).read_text()) for rank in range(run.world_size)]


def _result(directory: Path, rank: int) -> Path:
    return directory / f"result-{rank}.json"


def main(program: str, arguments: dict) -> None:
    from pkgutil import resolve_name

    from ciuic.trainer.runtime.distributed import Ranks
    from ciuic.trainer.runtime.log import configure
    from ciuic.trainer.runtime.worker import worker_from_environment

    code = 1
    try:
        os.environ["TORCH_FR_BUFFER_SIZE"] = "200"
        worker = worker_from_environment(os.environ)
        configure(worker.rank, supervised=True)
        ranks = Ranks(worker, accelerator="cpu", timeout_s=120, patience_s=120)
        found = resolve_name(program)(worker, ranks, **arguments)
        _result(worker.run.path, worker.rank).write_text(json.dumps(found))
        ranks.leave()
        code = 0
    except Exception:
        traceback.print_exc()
    sys.stderr.flush()
    os._exit(code)


def agree(worker, ranks) -> dict:
    """Every kind of agreement. The sum of the numbers depends on the order of the additions."""
    rank = worker.rank
    return {
        "sums": [value.hex() for value in ranks.sums(rank, 0.1 * 7**rank, (-1e16) ** (rank % 2) / 3)],
        "leader": ranks.from_leader({"from": rank}),
        "gather": ranks.gather("x" * rank),
        "to_leader": ranks.beside.to_leader(rank),
        "merged": ranks.merged(str(rank), lambda first, second: f"{first} {second}"),
    }


def die(worker, ranks, *, victim: int) -> None:
    ranks.sums(1)
    if worker.rank == victim:
        os._exit(9)
    ranks.sums(1)


def come_late(worker, ranks, *, late: int) -> None:
    """One rank stays away from an agreement until the file `go` exists. All keep their flight recorders on disk."""
    from ciuic_hook.shared.background import Background
    from ciuic_hook.shared.measuring.flight_recorder import recorded
    from tests.waiting import wait_for

    go = worker.run.path / "go"

    def record() -> bool:
        aside = worker.run.path / f"new-{worker.rank}"
        aside.write_bytes(recorded())
        aside.replace(worker.run.path / f"flight-{worker.rank}")
        return go.exists()

    ranks.sums(1)
    recorder = Background(lambda: wait_for(record, 120, "the test's look"))
    if worker.rank == late:
        recorder.wait()
    ranks.sums(1)
    recorder.wait()


def control_batches(worker, ranks, *, batch: dict, steps: list) -> list:
    """The plan, the reason for a change and the number of gathers after each step with these figures."""
    from types import SimpleNamespace

    from ciuic.config.sections.batch import Batch
    from ciuic.trainer.batch.control import BatchControl
    from ciuic.trainer.batch.controller import Figures

    gathers, gather = [], ranks.gather
    ranks.gather = lambda value: gathers.append(value) or gather(value)
    gauge = SimpleNamespace()
    control = BatchControl(Batch(**batch), ranks, gauge, print)
    found = []
    for step in steps:
        busy, memory, sample_s = step[worker.rank]
        gauge.read = lambda its=Figures(busy=busy, memory=memory), **_: its  # noqa: B008
        control.observe(worked_s=1, seconds=1, forward_s=sample_s * control.plan.samples[worker.rank])
        found.append([control.plan.state(), control.told(), len(gathers)])
    return found
