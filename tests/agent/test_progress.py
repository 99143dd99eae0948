"""Progress read from a custom script's output, and the curve written from it."""

import io
import json
import math
import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from tqdm import tqdm

from ciuic.agent.command.progress.curve import CurveWriter
from ciuic.agent.command.progress.log_lines import LogMark, LogProgress
from ciuic.agent.command.progress.resumed import BarMemory
from ciuic.agent.command.ranks.output_progress import OutputProgress
from ciuic.config.sections.monitor import Monitor
from ciuic.states import Source
from ciuic.supervisor.core.model.status import target_of
from ciuic_hook.shared.programs import LOG_FORMATS
from tests.supervisor.core import make


def bar(done: int, total: int, description: str = "", elapsed: float | None = None, **options) -> str:
    return tqdm.format_meter(done, total, done if elapsed is None else elapsed, prefix=description, **options)


def steps(*lines: str) -> list[int | None]:
    reader = LogProgress()
    return [mark and mark.step for mark in map(reader.read, lines)]


MEGATRON = (
    "[default7]: [2025-01-01 10:00:00] iteration      100/   5000 | consumed samples:   3200 | "
    "elapsed time per iteration (ms): 1308.8 | lm loss: 9.647571E+00 | loss scale: 1.0 | grad norm: 4.5 |"
)


@pytest.mark.parametrize(
    ("line", "step", "loss"),
    [
        ("{'loss': 1.5, 'grad_norm': 0.3, 'learning_rate': 1e-05, 'epoch': 0.1}", None, 1.5),
        ("{'loss': '2.5e-05', 'grad_norm': '0.3', 'epoch': '0.1'}", None, 2.5e-5),
        (
            "{'loss': -0.05, 'epoch': 2.1, 'global_step/max_steps': '24/300', 'elapsed_time': '1m 3s'}",
            24,
            -0.05,
        ),
        (bar(10, 69) + "{'loss': 5.4, 'epoch': 0.45}", 10, 5.4),
        (f"\r{bar(9, 69)}\r{bar(10, 69)}\r      \r", 10, None),
        (f"3: \x1b[32m{bar(10, 69, ascii=True)}\x1b[0m\r\n", 10, None),
        (f"[rank0]: {bar(7, 60, 'Train', elapsed=700)}", 7, None),
        (bar(1200, 10_000, "Steps", unit_scale=True, postfix="lr=1e-4, step_loss=0.25"), 1200, 0.25),
        (bar(20, 100, "Epoch 2", postfix="v_num=0, val_loss=9.0, train_loss_step=1.31"), 220, 1.31),
        (bar(20, 100, "Epoch 2/3", unit="batch"), 120, None),
        (bar(25, 100, "1|25|Loss: 1.25"), 25, 1.25),
        (MEGATRON, 100, 9.647571),
        ("{'loss': 1.25, 'grad_norm': 0.5, 'iteration': '5/40', 'elapsed_time': '9s'}", 5, 1.25),
        (
            "[rank0]:[titan] - root - INFO - \x1b[31mstep:  2  \x1b[32mloss:  8.01234  grad_norm:  1.4",
            2,
            8.01234,
        ),
        ("step: 1200  loss: 12.50000  grad_norm:  1.4000  memory:  1.21GiB(1.27%)", 1200, 12.5),
        ("step: 30  loss: -1.00000  grad_norm:  1.4000", 30, None),
        ("\x1b[36m(TaskRunner pid=7)\x1b[0m step:3 - actor/kl_loss:0.5 - actor/pg_loss:-0.02", 3, -0.02),
        ("step:4 - actor/entropy:0.3 - actor/loss:np.float64(0.25) - timing_s/step:9.1", 4, 0.25),
        ("step:5 - train/loss:1.5 - train/lr:1e-05", 5, 1.5),
        ("step:5 - val/loss:1.5", 5, None),
    ],
)
def test_known_formats(line: str, step: int | None, loss: float | None) -> None:
    assert LogProgress().read(line) == LogMark(step, loss)


@pytest.mark.parametrize(
    "line",
    [
        *(
            bar(2, 4, description)
            for description in (
                "Loading checkpoint shards",
                "Loading weights",
                "Fetching 4 files",
                "Resolving data files",
                "Tokenizing train dataset",
                "Validation DataLoader 0",
                "Sanity Checking DataLoader 0",
                "Val",
                "Epoch 1 [eval]",
                "Writing model shards",
                "Epoch",
            )
        ),
        bar(500, 1000, "Map (num_proc=4)", unit=" examples"),
        bar(500, 1000, unit=" examples"),
        bar(5 << 20, 1 << 30, "train-00000.parquet", unit="B", unit_scale=True),
        "{'eval_loss': 1.2, 'eval_runtime': 3.0, 'epoch': 1.0}",
        " validation loss at iteration 100 | lm loss value: 2.0E+00 |",
        "saving checkpoint at iteration     100 to /data",
        "INFO - \x1b[33mvalidate step: 10  \x1b[32mloss:  7.1000  memory:  1.21GiB(1.27%)",
        "timing_s/step:12 - perf/throughput:3.5",
        "",
    ],
)
def test_other_work_is_no_progress(line: str) -> None:
    assert LogProgress().read(line) is None


def test_a_trainer_with_preparation_and_evaluations() -> None:
    stream, reader, marks = io.StringIO(), LogProgress(), []

    def loop(total: int, **options):
        return tqdm(range(total), file=stream, mininterval=0, miniters=1, **options)

    list(loop(30, desc="Map", unit=" examples"))
    for step in (training := loop(6)):
        if step and step % 2 == 0:
            training.write(str({"loss": 1 / step, "epoch": 0.5}), file=stream)
            list(loop(50, leave=False))
    list(loop(50))
    marks = [mark for mark in map(reader.read, stream.getvalue().replace("\r", "\n").split("\n")) if mark]
    assert [mark.step for mark in marks] == sorted(mark.step for mark in marks)
    assert [(mark.step, mark.loss) for mark in marks if mark.loss] == [(2, 0.5), (4, 0.25)]
    assert marks[-1] == LogMark(6, finished=True)


def test_bars_that_follow_each_other() -> None:
    loss, end = "{'loss': 1.0}", "{'train_runtime': 3.0, 'train_loss': 2.0}"
    assert steps(bar(9, 9), bar(1, 70), loss) == [9, 1, 1], "a loop before the training"
    assert steps(bar(4, 9), bar(1, 70), loss, bar(2, 70)) == [4, None, 1, 2], "one that was left early"
    assert steps(bar(5, 9, elapsed=50), bar(7, 9, elapsed=2)) == [5, None], "an evaluation of the same length"
    assert steps(bar(9, 9), bar(0, 9), bar(3, 9)) == [9, 9, 12], "a bar for each epoch"
    assert steps(bar(5, 9), loss, end, bar(1, 9), loss) == [5, 5, None, None, 1], "a second training"
    assert steps(MEGATRON, bar(1, 9)) == [100, None]
    epochs = (bar(9, 9, "Epoch 0"), bar(0, 9, "Epoch 0"), bar(0, 9, "Epoch 1"), bar(2, 9, "Epoch 1"))
    assert steps(*epochs) == [9, None, 9, 11]


def test_the_end_of_an_epoch_is_taken_back_by_the_next() -> None:
    reader = LogProgress()
    assert reader.read(bar(9, 9, "Epoch 0")).finished
    assert not reader.read(bar(1, 9, "Epoch 1")).finished


def test_a_pattern_replaces_the_known_formats() -> None:
    reader = LogProgress(r"iter (?P<step>\S+): loss (?P<loss>\S+)")
    assert reader.read("iter 1,200: loss 2.5, time 30ms") == LogMark(1200, 2.5)
    assert reader.read("iter 7: loss n/a") == LogMark(7)
    assert reader.read("iter inf: loss x") is None
    assert reader.read(MEGATRON) is None


@pytest.mark.parametrize(("pattern", "said"), [("(", "regular expression"), (r"step (\d+)", "named step")])
def test_a_useless_pattern_is_refused(pattern: str, said: str) -> None:
    monitor = Monitor(log_pattern=pattern)
    assert said in monitor.contradictions()[0]


@pytest.mark.parametrize(
    "piece", ["1", " ", "1%|", "{'loss': 1", "iteration ", "\x1b[1", "loss=", "a=", "\r1%|"]
)
def test_long_lines_without_progress(piece: str) -> None:
    """Quadratic matching would exceed the test's time limit."""
    assert LogProgress().read(piece * 100_000) is None


def rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_the_curve_holds_only_what_is_known(tmp_path: Path) -> None:
    path = tmp_path / "metrics" / "a0001-g0001.jsonl"
    writer = CurveWriter(path)
    writer.note(0, math.nan, 0, 0.0)
    assert not path.exists()
    for step, loss, now in [
        (1, math.nan, 1),
        (2, math.nan, 1.2),
        (5, 2.0, 3),
        (5, 2.0, 4),
        (9, 2.0, 5),
        (9, 1.5, 6),
    ]:
        writer.note(step, loss, 0, now)
    assert rows(path) == [
        {"step": 5, "steps": 4, "step_s": 0.5, "loss": 2.0},
        {"step": 9, "steps": 4, "step_s": 0.5},
        {"step": 9, "steps": 0, "step_s": 0.5, "loss": 1.5},
    ]


@pytest.mark.parametrize(
    ("polls", "expected"),
    [
        pytest.param([(50, 0, math.nan), (50, 0, math.nan), (51, 51, 2.0)], [(51, 2.0)], id="resume"),
        pytest.param([(50, 0, 3.0), (50, 0, 2.5), (51, 0, 2.0)], [(51, 2.0)], id="resume, no step named"),
        pytest.param([(2, 1, 3.0), (3, 2, 2.0), (3, 3, 1.0)], [(1, 3.0), (2, 2.0), (3, 1.0)], id="late"),
        pytest.param(
            [(7, 8, 3.0), (8, 9, 2.0), (9, 10, 1.0)], [(8, 3.0), (9, 2.0)], id="before the step ends"
        ),
        pytest.param([(7, 8, 3.0), (7, 8, 2.0), (8, 8, 2.0), (8, 8, 1.0)], [(8, 2.0)], id="micro-batches"),
        pytest.param([(1, 1, 2.0), (2, 2, 2.0)], [(1, 2.0), (2, 2.0)], id="constant"),
        pytest.param([(1, 1, 3.0), (2, -1, 2.0), (3, 2, 2.0)], [(1, 3.0), (2, 2.0)], id="during a report"),
        pytest.param([(1, 1, math.inf), (2, 1, math.inf), (2, 2, 1.0)], [(1, None), (2, 1.0)], id="one NaN"),
        pytest.param(
            [(n, 0, math.inf) for n in (1, 2, 3, 4)], [(2, None), (3, None), (4, None)], id="NaN lasts"
        ),
        pytest.param([(9, 9, 1.0), (1, 9, 1.0), (2, 2, 3.0)], [(9, 1.0), (2, 3.0)], id="next training"),
    ],
)
def test_a_loss_is_written_once_at_its_own_step(tmp_path: Path, polls, expected) -> None:
    """Each poll has the step, the step of the loss, and the loss."""
    writer = CurveWriter(path := tmp_path / "a0001-g0002.jsonl")
    for number, (step, loss_step, loss) in enumerate(polls):
        writer.note(step, loss, 0, number / 10, loss_step=loss_step)
    assert [(row["step"], row.get("loss", "none")) for row in rows(path)] == expected


def test_a_logged_loss_keeps_the_step_of_its_line() -> None:
    progress = OutputProgress(r"step (?P<step>\d+)( loss (?P<loss>\S+))?", 0.0)
    progress.feed(0, b"step 5 loss 2.5\nstep 6\nstep 7 loss 2.5\n")
    progress.assign([worker := Mock(rank=0, source=Source.PROCESS)], 0.1)
    assert (worker.logged.step, worker.logged.loss_step) == (7, 5)


@pytest.mark.parametrize("text", ["", '{"step": 1}\n'])
def test_a_file_that_the_program_writes_is_left_alone(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a0001-g0001.jsonl"
    path.write_text(text)
    CurveWriter(path).note(1, 2.0, 0, 1.0, loss_step=1)
    assert path.read_text() == text


def test_a_refused_row_does_not_end_the_curve(tmp_path: Path) -> None:
    path = tmp_path / "gone" / "metrics" / "a0001-g0001.jsonl"
    writer = CurveWriter(path)
    writer.note(1, 2.0, 100, 1.0, loss_step=1)
    (tmp_path / "gone").mkdir()
    writer.note(2, 1.0, 200, 3.0)
    assert rows(path) == [
        {"step": 2, "steps": 1, "tokens": 200, "step_s": 2.0, "tokens_per_s": 50.0, "loss": 1.0}
    ]


@pytest.mark.parametrize(
    ("program", "line", "total"),
    [
        ("Megatron", MEGATRON, "5000"),
        ("torchtitan", "maximum context length 2048, total steps 1000 (warmup 200)", "1000"),
        ("verl", "(TaskRunner pid=7) Total training steps: 435", "435"),
    ],
)
def test_a_format_names_the_total(program: str, line: str, total: str) -> None:
    known = LOG_FORMATS[program]
    assert re.search(known.total or known.step, line)["total"] == total


@pytest.mark.parametrize(
    ("total", "drawn", "expected"),
    [
        (60, [0, 1, 45], [40, 41, 85]),  # the remaining steps
        (20, [0, 20, 1], [40, 60, 61]),  # one bar for each epoch
        (100, [0, 3, 40, 41], [None, None, 40, 41]),  # it skips ahead
        (100, [40, 41], [40, 41]),
    ],
)
def test_a_bar_that_starts_at_0_after_a_resume(tmp_path, total, drawn, expected) -> None:
    first, second = LogProgress(), LogProgress()
    memory = BarMemory(tmp_path, first._bar, 0)
    first.read(bar(1, 100))
    memory.keep()
    BarMemory(tmp_path, second._bar, 40)
    assert [second.read(bar(done, total)).step for done in drawn] == expected


@pytest.mark.parametrize(("lines", "after_s", "watched"), [(100, 900, False), (1, 900, True), (100, 1, True)])
def test_the_silence_after_lines_that_have_waited_in_a_buffer_is_no_hang(lines, after_s, watched):
    progress = OutputProgress(r"step (?P<step>\d+)", 0.0)
    progress.assign([], after_s)
    progress.feed(0, b"".join(b"step %d\n" % (step + 1) for step in range(lines)))
    assert (progress._logged.step, not progress._logged.finished) == (lines, watched)


@pytest.mark.parametrize(("description", "watched"), [("", False), ("Training", True)])
def test_a_bar_that_may_count_anything_ends_no_program_at_the_default_limit(description, watched):
    progress = OutputProgress("", 0.0)
    progress.feed(0, f"\r{bar(3, 10, description)}".encode())
    progress.assign([], Monitor().save_s - 1)
    assert (progress._logged.step, not progress._logged.finished) == (3, watched)


@pytest.mark.parametrize(
    ("drawn", "target"),
    [([(5, "Training")], 50), ([(5, "epoch 0")], None), ([(50, ""), (1, "")], None)],
    ids=["one bar", "named epoch", "second bar"],
)
def test_the_end_of_an_epoch_is_not_shown_as_the_trainings(drawn, target):
    progress = OutputProgress("", 0.0)
    for done, description in drawn:
        progress.read(bar(done, 50, description))
    one = make.node(0)
    one = replace(one, beat=replace(one.beat, training=progress.training.state))
    assert target_of(Mock(target_steps=0), make.seen(one)) == target
