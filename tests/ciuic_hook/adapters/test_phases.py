"""The phases of unedited loops, on a clock that only the program advances."""

import json
import sys
import textwrap
from pathlib import Path

import pytest

from ciuic.agent.workers.rank_times import RankTimes, read_totals
from ciuic.formats.protocol.speed import Details
from tests.harness.harness import TORCHRUN

SETUP = """
import sys, threading, torch
from torch import nn
from torch.utils.data import DataLoader
from ciuic_hook.shared.measuring import stopwatch

now = 0.0
stopwatch.perf_counter = lambda: now
def spend(seconds, result=None):
    global now
    now += seconds
    return result

class Model(nn.Linear):
    def forward(self, values):
        result = super().forward(spend(2, values.float())).sum()
        if result.requires_grad:
            result.register_hook(lambda _: spend(4))
        return result

class Optimizer(torch.optim.SGD):
    def step(self, closure=None):
        closure and closure()
        spend(0.5)

class Slowly:
    def __reduce__(self):
        return spend(30, (int, ()))

def make():
    model = Model(5, 1)
    return model, Optimizer(model.parameters(), 0.1)

def batch(_=None):
    return spend(1, torch.ones(3, 5, dtype=torch.long))

def loader(count=42):
    return DataLoader(range(count), collate_fn=batch)
"""
USUAL = {"data": 1, "forward": 2, "backward": 4, "optimizer": 0.5}
STEP = "model(values).backward(); optimizer.step()"
# Of 42 steps, 40 are measured, and four of those follow a save or an evaluation.
LOOPS = {
    "loader": (f"for values in loader(): {STEP}; spend(0.25)", {"other": 0.25}),
    "no loader": (f"for _ in range(42): values = batch(); {STEP}", {}),
    "closure": ("for values in loader(): optimizer.step(lambda: model(values).backward())", {}),
    "accumulation": (
        "for n, values in enumerate(loader(84)): model(values).backward(); n % 2 and optimizer.step()",
        {"data": 2, "forward": 4, "backward": 8},
    ),
    "two optimizers": (
        f"other, second = make()\nfor values in loader(): {STEP}; other(values).backward(); second.step()",
        {"forward": 4, "backward": 8, "optimizer": 1},
    ),
    "GAN without a loader": (
        f"other, second = make()\nfor _ in range(42): values = batch(); {STEP}; other(values).backward(); second.step()",
        {"forward": 4, "backward": 8, "optimizer": 1},
    ),
    "teacher": (
        f"teacher = make()[0].requires_grad_(False)\nfor values in loader(): teacher.eval()(values); {STEP}",
        {"forward": 4},
    ),
    "saves": (
        f"for n, values in enumerate(loader()): {STEP}; n % 10 == 5 and torch.save(Slowly(), 'x')",
        {"save": 3},
    ),
    "evaluation": (
        (
            f"for n, values in enumerate(loader()):\n  {STEP}\n  if n % 10 == 5:\n"
            "    model.eval(); [model(it) for it in loader(10)]; model.train()"
        ),
        {"evaluate": 3},
    ),
    "evaluation without eval()": (
        (
            f"for n, values in enumerate(loader()):\n  {STEP}\n  with torch.no_grad():\n"
            "    n % 10 == 5 and [model(it) for it in loader(10)]"
        ),
        {"evaluate": 3},
    ),
    "another thread's loader": (
        (
            "read = lambda: (model.eval(), list(DataLoader(range(3))), model.train())\nfor _ in range(42):\n"
            f"  values = batch(); (thread := threading.Thread(target=read)).start(); thread.join(); {STEP}"
        ),
        {},
    ),
}


def times_of(page):
    (times := RankTimes()).add(read_totals(Path(page)))
    spent, details = times.means(whole=True)
    return spent, Details.of(details)


def test_each_kind_of_loop_has_its_phases(job):
    script = """
import json, shutil, ciuic_hook.this_process
for name, text in json.loads(sys.argv[1]).items():
    model, optimizer = make()
    exec(text)
    stopwatch.stopwatch.write()
    shutil.copy(ciuic_hook.this_process.current().record.page + ".times", name + ".times")
    model = optimizer = other = second = None
"""
    loops = json.dumps({name: text for name, (text, _) in LOOPS.items()})
    done = job.run(sys.executable, job.write("main.py", SETUP + script), loops)
    assert (done.returncode, "ciuic: " in done.stderr) == (0, False), done.stderr
    for name, (_, changes) in LOOPS.items():
        spent, details = times_of(job.folder / name)
        assert spent == pytest.approx(USUAL | changes), name
        assert details.step_s == pytest.approx(sum(spent.values())), name
        assert (details.samples, details.tokens) == ((6, 30) if name == "accumulation" else (3, 15)), name
        assert details.loader == ("loader" not in name or name == "loader"), name


def test_short_steps_are_sampled_without_missing_a_period(job):
    script = """
stopwatch._SAMPLE_S = 150
model, optimizer = make()
for n, values in enumerate(loader(4002)):
    model(spend(0, values)).backward(); optimizer.step(); spend(8 * (n % 4 == 0))
"""
    assert job.python(SETUP + script).returncode == 0
    spent, details = times_of(job.records()[0].page)
    assert details.timed < 450
    assert (spent["other"], details.step_s) == pytest.approx((2, 9.5), rel=0.1)


def test_rare_long_waits_are_counted_whether_or_not_their_step_is_sampled(job):
    script = """
stopwatch._SAMPLE_S = 150
model, optimizer = make()
collate = lambda numbers: spend(300 * (numbers[0] % 100 == 20), batch())
for n, values in enumerate(DataLoader(range(402), collate_fn=collate)):
    model(values).backward(); optimizer.step(); spend(200 * (n % 100 == 70))
"""
    assert job.python(SETUP + script).returncode == 0
    spent, details = times_of(job.records()[0].page)
    assert spent == pytest.approx(USUAL | {"data": 4, "other": 2}, rel=0.02)
    assert details.step_s == pytest.approx(12.5)


@pytest.mark.slow
def test_a_compiled_model_is_timed_and_compiled_once(job):
    script = """
graphs = []
model = nn.Linear(5, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or (lambda *given: spend(2, graph(*given))))
for _ in range(42):
    model(batch().float()).sum().backward(); optimizer.step()
print(len(graphs))
"""
    done = job.python(SETUP + script)
    assert (done.stdout, done.stderr) == ("1\n", "")
    assert times_of(job.records()[0].page)[0] == {"data": 1, "forward": 2}


@pytest.mark.slow
def test_the_last_stage_of_a_pipeline_is_known(job):
    script = """
    import time, torch, torch.distributed as dist
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
    dist.init_process_group("gloo")
    rank, model = dist.get_rank(), torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loss = lambda output, target: time.sleep(0.1) or (output - target).square().sum()
    schedule = ScheduleGPipe(PipelineStage(model, rank, 2, torch.device("cpu")), 2, loss)
    for _ in range(14):
        schedule.step(target=torch.ones(4, 4)) if rank else schedule.step(torch.ones(4, 4))
        optimizer.step()
    """
    done = job.run(sys.executable, *TORCHRUN, job.write("main.py", textwrap.dedent(script)))
    assert (done.returncode, "ciuic: " in done.stderr) == (0, False), done.stderr
    (first, details), (last, of_last) = (times_of(record.page) for record in job.records())
    assert (details.stage, of_last.stage) == (1, 2)
    assert min(first["wait"], last["forward"]) > 0.15
