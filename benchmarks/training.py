"""What the training loop costs beside a bare DeepSpeed loop and Hugging Face's Trainer: same model, data, batch, JSON.

    python -P benchmarks/training.py [--tries 14] [--steps 24]      # writes its table into docs/benchmarks.md

The machine's speed drifts by more than the loops differ. So all loops exist at once, each in a process with one thread,
and take turns of one step on the same core, in random order. A second bare loop is the control. Processes differ too,
so each try has new ones, and the intervals are taken over the tries.
"""

import argparse
import gc
import multiprocessing
import os
import random
import resource
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # benchmarks/ is not installed

from contextlib import closing

from benchmarks.document import put

ROOT = Path(__file__).resolve().parents[1]
NAMES = {
    "bare": "bare DeepSpeed loop",
    "control": "the same again (control)",
    "ciuic": "ciuic",
    "counted": "bare loop with ciuic's parameter count",
    "trainer": "Hugging Face Trainer",
}
WARM_UP = 2  # steps after the first
NULL_TRIES = 4  # its short steps vary little
MICRO_STEPS, SAMPLES, LENGTH = 4, 2, 64


def config_of(data: Path, steps: int, case: str) -> Any:
    """The run's configuration, which every arm follows."""
    from ciuic import config as configuration

    real = case == "real"
    value = {
        "run": {"steps": steps},
        "job": {"ranks_per_node": 1},
        "data": {"path": str(data)},
        "model": {"preset": "tiny"},
        "schedule": {"kind": "constant", "warmup": 0},
        "batch": {
            "global_batch_size": MICRO_STEPS * (SAMPLES if real else 1),
            "micro_batch_size": SAMPLES if real else 1,
            "sequence_length": LENGTH if real else 4,
        },
        "deepspeed": {"zero_stage": 1},
        "precision": {"dtype": "fp32"},
        "optimizer": {"weight_decay": 0.0},  # Trainer makes groups of its own, and decays others
        "checkpoint": {"interval_steps": 100_000},
    }
    return configuration.parse(value, source="benchmark", bases=[data])


def null_model(config: Any) -> Any:
    """Parameters without work: what is left is the loop."""
    import torch

    class Null(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.parts = torch.nn.ParameterList(torch.nn.Parameter(torch.ones(4)) for _ in range(300))
            self.lm_head = torch.nn.Linear(4, config.vocab_size, bias=False)
            self.config = config

        def forward(self, input_ids: Any, use_cache: bool = False) -> Any:  # noqa: ARG002
            state = torch.stack(list(self.parts)).sum(dim=0)
            hidden = state.expand(*input_ids.shape, 4)
            return type("Output", (), {"logits": self.lm_head(hidden)})()

        def get_experts_implementation(self) -> dict[str, str]:
            return {"": "grouped_mm"}

    torch.manual_seed(0)
    return Null()


class Step(NamedTuple):
    wall_s: float
    cpu_s: float  # of all threads, also outside the turn
    loss: float
    peak_mb: float


Try = dict[str, list[Step]]  # by arm


class Marks:
    """Reports each step, and waits for the next turn."""

    def __init__(self, pipe: Connection) -> None:
        self.pipe = pipe
        self.wall, self.cpu = time.perf_counter(), time.process_time()

    def mark(self, loss: float) -> None:
        """A step is over."""
        wall, cpu = time.perf_counter(), time.process_time()
        peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        self.pipe.send((wall - self.wall, cpu - self.cpu, loss, peak_mb))
        self.pipe.recv()
        self.wall, self.cpu = time.perf_counter(), cpu


def run_arm(arm: str, case: str, config: Any, pipe: Connection, other_end: Connection) -> None:
    """In the arm's own process."""
    other_end.close()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Trainer prints its log
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        os.environ["MASTER_PORT"] = str(free.getsockname()[1])
    if arm == "counted":
        from ciuic.trainer.optim.used_parameters import install

        install()
    {"ciuic": ours, "trainer": hugging_face}.get(arm, bare)(config, case, Marks(pipe))


def ours(config: Any, case: str, marks: Marks) -> None:
    """The trainer as a run starts it; a step ends when its line of metrics is written."""
    from ciuic.formats.layout import RunDir
    from ciuic.trainer import assembly
    from ciuic.trainer.metrics import Metrics
    from ciuic.trainer.runtime.distributed import Ranks
    from ciuic.trainer.runtime.stop import install
    from ciuic.trainer.runtime.worker import worker_from_environment
    from ciuic_progress import ProgressRecord

    if case == "null":
        assembly.build_model = lambda shape, **_: null_model(shape)
    write = Metrics.write

    def marked(self: Any, progress: Any, outcome: Any, *rest: Any, **named: Any) -> None:
        write(self, progress, outcome, *rest, **named)
        marks.mark(outcome.loss)

    Metrics.write = marked  # type: ignore[method-assign]
    with tempfile.TemporaryDirectory() as folder:
        run = RunDir(path=Path(folder))
        worker = worker_from_environment(os.environ, run.path)
        given = assembly.plan(config, run, ranks=1)
        ranks = Ranks(worker, accelerator="cpu", timeout_s=60, patience_s=60)
        page = ProgressRecord.create(run.path / "page", rank=0)
        training, progress = assembly.assemble(given, worker, ranks, page, install())
        with closing(training.metrics):
            training.train(progress)


def parts(config: Any, case: str) -> tuple[Any, Any, Any]:
    """(model, optimizer, batches) as our trainer makes them."""
    import torch

    from ciuic.trainer.data.batches import Batches
    from ciuic.trainer.data.corpora import open_split, order_of
    from ciuic.trainer.modeling.build import architecture, build_model
    from ciuic.trainer.optim.param_groups import Layout, for_optimizer, groups_of

    reader = open_split(config, "train", None)
    shape = architecture(
        config.model, vocab_size=reader.vocab_size, sequence_length=config.batch.sequence_length
    )
    model = null_model(shape) if case == "null" else build_model(shape, seed=config.run.seed)
    wanted = config.optimizer
    groups = for_optimizer(
        model, groups_of(model, config.model.layers, Layout.BY_LAYER), weight_decay=wanted.weight_decay
    )
    optimizer = torch.optim.AdamW(
        groups, lr=wanted.lr, betas=(wanted.beta1, wanted.beta2), eps=wanted.eps, fused=True
    )
    return model, optimizer, Batches(reader, order_of(config, reader, ()), rank=0, device=torch.device("cpu"))


def summed(model: Any, batch: Any) -> Any:
    """The loss of all arms."""
    import torch

    logits = model(input_ids=batch[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(
        logits.float().flatten(0, 1), batch[:, 1:].flatten(), reduction="sum"
    )


def bare(config: Any, case: str, marks: Marks) -> None:
    """What anybody would write with DeepSpeed alone: no checks, no metrics, one read of the loss a step."""
    import deepspeed
    import torch.distributed as dist

    from ciuic.trainer.batch.plan import configured
    from ciuic.trainer.engine import deepspeed_config

    model, optimizer, batches = parts(config, case)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    engine, *_ = deepspeed.initialize(
        model=model, optimizer=optimizer, config=deepspeed_config(config, ranks=1)
    )
    cut = configured(config.batch, 1)
    tokens = config.batch.global_batch_size * config.batch.sequence_length
    for step in range(config.run.steps):
        window, total = batches.window(step * cut.global_batch, cut), 0.0
        for batch in window.micro_batches:
            loss = summed(engine, batch)
            engine.backward(loss / tokens, scale_wrt_gas=False)
            total = total + loss.detach()
        engine.step()
        marks.mark(float(total) / tokens)


def hugging_face(config: Any, case: str, marks: Marks) -> None:
    """Trainer with the same JSON, its own defaults for everything else, and a line of log a step as ours has."""
    import deepspeed
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ciuic.trainer.batch.plan import configured
    from ciuic.trainer.engine import deepspeed_config

    model, optimizer, batches = parts(config, case)
    settings = deepspeed_config(config, ranks=1)
    settings = {key: value for key, value in settings.items() if key != "managed_gradient_accumulation"}
    cut = configured(config.batch, 1)

    class Rows(torch.utils.data.IterableDataset):  # type: ignore[misc]
        def __iter__(self) -> Any:
            for step in range(config.run.steps):
                for batch in batches.window(step * cut.global_batch, cut).micro_batches:
                    for row in batch:
                        yield {"input_ids": row, "labels": row}

    class Plain(Trainer):  # type: ignore[misc]
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            batch = inputs["input_ids"]
            return summed(model, batch) / (batch.shape[0] * (batch.shape[1] - 1))

    class Watch(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            torch.set_num_threads(1)  # accelerate sets it anew

        def on_log(self, _arguments: Any, _state: Any, _control: Any, logs: Any = None, **_: Any) -> None:
            if "loss" in logs:
                marks.mark(logs["loss"])

    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            output_dir=folder,
            per_device_train_batch_size=config.batch.micro_batch_size,
            gradient_accumulation_steps=MICRO_STEPS,
            max_steps=config.run.steps,
            lr_scheduler_type="constant",
            learning_rate=config.optimizer.lr,
            weight_decay=config.optimizer.weight_decay,
            max_grad_norm=config.optimizer.gradient_clipping,
            deepspeed=settings,
            logging_steps=1,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            dataloader_num_workers=0,
        )
        trainer = Plain(
            model=model,
            args=arguments,
            train_dataset=Rows(),
            optimizers=(optimizer, None),
            callbacks=[Watch()],
        )
        trainer.model_accepts_loss_kwargs = False  # our loss is a mean; it must divide by the micro-batches
        trainer.train()
        if not isinstance(trainer.model_wrapped, deepspeed.DeepSpeedEngine):
            raise SystemExit("this Trainer has ignored the DeepSpeed JSON: nothing to compare")


@contextmanager
def started(arm: str, case: str, config: Any) -> Iterator[Callable[[], Step]]:
    """A function that gives this arm a turn."""
    here, there = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(
        target=run_arm, args=(arm, case, config, there, here)
    )
    process.start()
    there.close()

    def turn() -> Step:
        here.send(None)
        return Step(*here.recv())

    try:
        here.recv()  # the first step, which includes the start
        yield turn
    finally:
        process.kill()
        process.join()


def one_try(arms: Sequence[str], case: str, data: Path, steps: int) -> Try:
    """Refuses arms that did not train alike."""
    config = config_of(data, 1 + WARM_UP + steps, case)
    found: Try = {arm: [] for arm in arms}
    with ExitStack() as stack:
        turns = {
            arm: stack.enter_context(started(arm, case, config)) for arm in random.sample(arms, len(arms))
        }
        for _ in range(WARM_UP + steps):
            for arm in random.sample(arms, len(arms)):
                found[arm].append(turns[arm]())
    # Routers choose: in the real model the last bits of a sum grow to some thousandths within eight steps.
    near = 1e-3 if case == "null" else 1e-2
    for arm, own in found.items():
        for mine, base in zip(own[:7], found["bare"], strict=False):
            if not abs(mine.loss - base.loss) <= near * base.loss:
                raise SystemExit(f"{case}: {arm} has the loss {mine.loss}, the bare loop {base.loss}")
    return {arm: own[WARM_UP:] for arm, own in found.items()}


def interval(values: Sequence[float], form: str) -> str:
    """The mean, with its 95 % interval if there are at least four values."""
    mean, freedom = statistics.fmean(values), len(values) - 1
    if freedom < 3:
        return f"{mean:{form}}"
    student = 1.96 + 2.372 / freedom + 2.823 / freedom**2 + 2.556 / freedom**3  # Cornish-Fisher expansion
    half = student * statistics.stdev(values) / len(values) ** 0.5
    return f"{mean:{form}} ({mean - half:{form}} to {mean + half:{form}})"


def row(arm: str, real: list[Try], null: list[Try]) -> str:
    def paired(tries: list[Try], compare: Callable[[Step, Step], float]) -> list[float]:
        return [statistics.median(map(compare, each[arm], each["bare"])) for each in tries]

    def total_s(steps: list[Step]) -> float:
        return sum(step.wall_s for step in steps)

    cells = (
        NAMES[arm],
        interval([total_s(each["bare"]) / total_s(each[arm]) for each in real], ".3f"),
        interval(paired(real, lambda own, base: base.wall_s / own.wall_s), ".3f"),
        *(
            interval(paired(tries, lambda own, base: 1e3 * (own.cpu_s - base.cpu_s)), "+.2f")
            for tries in (real, null)
        ),
        f"{statistics.median(each[arm][-1].peak_mb - each['bare'][-1].peak_mb for each in real):+.0f} MB",
    )
    return f"| {' | '.join(cells)} |"


def table(real: list[Try], null: list[Try], command: str) -> str:
    """Markdown."""
    step_ms = 1e3 * statistics.median(step.wall_s for each in real for step in each["bare"])
    lines = [
        (
            f"`{command}` on {os.cpu_count()} cores: the `tiny` preset in float32, ZeRO 1, one rank with one thread, "
            f"{MICRO_STEPS} micro-batches of {SAMPLES * LENGTH} tokens a step. All figures compare with the "
            f"{NAMES['bare']}, whose step takes {step_ms:.0f} ms: means of the tries, with 95 % confidence intervals."
        ),
        "",
        (
            "| loop | throughput, all steps | throughput, median step | added CPU time per step, ms "
            "| the same with an empty model, ms | added peak memory |"
        ),
        "|---|---|---|---|---|---|",
    ]
    return "\n".join([*lines, *(row(arm, real, null) for arm in real[0] if arm != "bare")])


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and write."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tries", type=int, default=14, help="sets of new processes")
    parser.add_argument("--steps", type=int, default=24, help="timed steps of each loop in a try")
    parser.add_argument("--no-trainer", action="store_true", help="leave out Hugging Face's Trainer")
    parser.add_argument("--dry", action="store_true", help="print the table, leave docs/benchmarks.md alone")
    given = parser.parse_args(arguments)
    os.environ |= {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1", "MASTER_ADDR": "127.0.0.1"}
    os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    from ciuic.trainer import preload  # once for all arms
    from ciuic.trainer.data.preparation import pipeline
    from ciuic.trainer.data.preparation.settings import Options, Recipe

    arms = [arm for arm in NAMES if arm != "trainer" or not given.no_trainer]
    if "trainer" in arms:
        _ = preload.transformers.Trainer
    gc.freeze()
    with tempfile.TemporaryDirectory() as folder:
        tempfile.tempdir = folder  # the arms are killed, and remove nothing
        data = Path(folder) / "tokens"
        pipeline.run([ROOT / "trainer"], data, Recipe(vocab_size=0, validation_share=0.1), Options())
        real = [one_try(arms, "real", data, given.steps) for _ in range(given.tries)]
        null = [one_try(arms, "null", data, given.steps) for _ in range(min(given.tries, NULL_TRIES))]
    command = f"python -P benchmarks/training.py --tries {given.tries} --steps {given.steps}"
    text = table(real, null, command + " --no-trainer" * given.no_trainer)
    print(text)
    if not given.dry:
        put("training", text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
