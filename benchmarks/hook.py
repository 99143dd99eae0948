"""What the start-up hook costs: python -P benchmarks/hook.py [--python PYTHON] [--no-write]

Two processes differ by several percent even without the hook. So one process trains in turns with the hook's
wrappers and with the libraries' own functions put back, and each pair of turns gives one ratio of CPU times.
The model's layers vary by more than the hook costs, and no wrapper runs inside them, so the time outside
them is compared as well. PYTHON is the programs' interpreter.
"""

import argparse
import contextlib
import math
import os
import platform
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.document import put
from ciuic.agent.command.progress_module import install_hook, with_hook
from ciuic_hook.shared.record import read_records

FRAMEWORKS = {
    "transformers": "Trainer",
    "deepspeed": "DeepSpeed",
    "lightning": "Lightning",
    "torch": "plain DDP",
}
WARM_UP = 5
EMPTY, LOADED = (20, 0), (1, 60)  # steps in a turn, layers in a step

# The model's forward ends a turn, so that a turn covers whole steps whoever owns the loop.
PROGRAM = """
import gc, os, sys, time, types
import torch
from torch.optim.optimizer import _global_optimizer_post_hooks as step_hooks

framework, answers = sys.argv[1], int(sys.argv[2])
samples = [{"x": torch.ones(4), "labels": torch.ones(1)}] * 10**6

wrappers, our_step_hooks = [], dict(step_hooks)


def switch(hooked):
    for owner in () if wrappers else gc.get_objects():
        for name, value in list(vars(owner).items()) if issubclass(type(owner), (type, types.ModuleType)) else ():
            if type(value) is types.FunctionType and value.__code__.co_filename.endswith("ciuic_hook/runtime/patching.py"):
                wrappers.extend([(owner, name, value)] if hasattr(value, "__wrapped__") else [])
    for owner, name, wrapper in wrappers:
        setattr(owner, name, wrapper if hooked else wrapper.__wrapped__)
    step_hooks.clear()
    step_hooks.update(our_step_hooks if hooked else {})


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.layer = torch.nn.Linear(4, 1), torch.nn.Linear(256, 256).requires_grad_(False)
        self.left = self.layers = self.began = self.inside = 0

    def forward(self, x, labels):
        if not self.left:
            os.write(answers, b"%d %d\\n" % (time.process_time_ns() - self.began, self.inside))
            order = sys.stdin.readline().split() or os._exit(0)
            self.left, self.layers, hooked = map(int, order)
            switch(hooked)
            self.began, self.inside = time.process_time_ns(), 0
        self.left -= 1
        entered = time.process_time_ns()
        for _ in range(self.layers):
            self.layer(torch.ones(512, 256))
        self.inside += time.process_time_ns() - entered
        return {"loss": (self.head(x) - labels).square().mean()}


model, loader = Model(), torch.utils.data.DataLoader(samples, batch_size=2)
optimizer = torch.optim.AdamW(model.head.parameters())
if framework == "transformers":
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments("out", use_cpu=True, report_to=[], disable_tqdm=True, save_strategy="no")
    Trainer(model, arguments, train_dataset=samples).train()
elif framework == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    lightning.Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_progress_bar=False).fit(module, loader)
else:
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    if framework == "deepspeed":
        import deepspeed

        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config={"train_batch_size": 2})
        for batch in loader:
            engine.backward(engine(**batch)["loss"])
            engine.step()
    else:
        parallel = torch.nn.parallel.DistributedDataParallel(model)
        for batch in loader:
            parallel(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
"""


class Step(NamedTuple):
    total: float
    outside: float


class Program:
    """One training process, which runs only when it is given a turn."""

    def __init__(self, stack, command, environment, folder):
        reading, writing = os.pipe()
        self._log = stack.enter_context(tempfile.TemporaryFile("w+"))  # noqa: SIM115
        self._process = subprocess.Popen(
            [*command, str(writing)],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            pass_fds=[writing],
            bufsize=0,
        )
        stack.enter_context(self._process)
        os.close(writing)
        self._answers = stack.enter_context(open(reading))  # noqa: SIM115

    def answer(self):
        line = self._answers.readline()
        if not line:
            self._log.seek(0)
            raise SystemExit(self._log.read())
        return [int(field) / 1e9 for field in line.split()]

    def turn(self, steps, layers, hooked):
        """CPU seconds of one step, and of its part outside the layers."""
        self._process.stdin.write(b"%d %d %d\n" % (steps, layers, hooked))
        total, inside = self.answer()
        return Step(total / steps, (total - inside) / steps)


def in_turns(without, hooked, turns):
    """Pairs of results of the two functions; each goes first in half of the pairs."""
    pairs = [
        (without(), hooked()) if turn % 2 else (hooked(), without())[::-1] for turn in range(WARM_UP + turns)
    ]
    return pairs[WARM_UP:]


def median_with_interval(values, form):
    """The median and its distribution-free 95 % confidence interval."""
    values = sorted(values)
    edge = max(0, math.floor(len(values) / 2 - 0.98 * math.sqrt(len(values))))
    return f"{statistics.median(values):{form}} ({values[edge]:{form}} to {values[-1 - edge]:{form}})"


def step_row(framework, python, environment, folder, turns):
    with contextlib.ExitStack() as stack:
        program = Program(stack, [python, "-c", PROGRAM, framework], environment, folder)
        program.answer()
        empty, loaded = (
            in_turns(partial(program.turn, *size, False), partial(program.turn, *size, True), turns)
            for size in (EMPTY, LOADED)
        )
        (record,) = (item for item in read_records(str(folder), "0") if item.exit_code is None)
    assert record.framework == framework.replace("torch", ""), "the hook has not seen the training"
    step = statistics.median(first.total for first, _ in loaded)
    cells = [
        FRAMEWORKS[framework],
        f"{step * 1e3:.0f} ms",
        median_with_interval([second.total / first.total for first, second in loaded], ".4f"),
        median_with_interval(
            [(second.outside - first.outside) / step * 100 for first, second in loaded], ".2f"
        ),
        median_with_interval([(second.total - first.total) * 1e6 for first, second in empty], ".0f"),
    ]
    print(*cells, file=sys.stderr)
    return f"| {' | '.join(cells)} |"


def start_row(name, python, environments, variables, turns):
    def start(environment):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run([python, "-c", "pass"], env={**environment, **variables}, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1e3

    pairs = in_turns(lambda: start(environments[0]), lambda: start(environments[1]), turns)
    added = median_with_interval([second - first for first, second in pairs], ".1f")
    return f"| {name} | {statistics.median(first for first, _ in pairs):.1f} ms | {added} |"


def has(python, module):
    code = f"import importlib.util; raise SystemExit(not importlib.util.find_spec({module!r}))"
    return subprocess.run([python, "-c", code], check=False).returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="interpreter of the training programs")
    parser.add_argument("--turns", type=int, default=300)
    parser.add_argument("--no-write", action="store_true", help="print the tables, leave the document alone")
    arguments = parser.parse_args()
    found = shutil.which(arguments.python) or parser.error(f"{arguments.python} is not an executable")
    python, turns = str(Path(found).absolute()), arguments.turns  # the programs run in another folder
    option = "" if python == sys.executable else " --python PYTHON"
    lines = [
        (
            f"`python -P benchmarks/hook.py --turns {turns}{option}` on {platform.machine()}. "
            "CPU time; medians of paired turns, with 95 % confidence intervals."
        ),
        "",
        (
            "| program | step | with the hook / without | added outside the layers, % of the step "
            "| added to an empty step, µs |"
        ),
        "|---|---|---|---|---|",
    ]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        install_hook(folder / "hook")
        plain = {"PATH": os.environ["PATH"], "HOME": name, "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
        plain |= {"CIUIC_RANKS": name, "CIUIC_NODE": "0"}
        environments = (plain, with_hook(folder / "hook", plain))
        lines += [
            step_row(item, python, environments[1], folder, turns) for item in FRAMEWORKS if has(python, item)
        ]
        rank = {"TORCHELASTIC_RESTART_COUNT": "0", "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
        lines += ["", "| start of Python | without the hook | added, ms |", "|---|---|---|"]
        lines += [
            start_row(kind, python, environments, variables, min(turns, 40))
            for kind, variables in (("any process", {}), ("a rank", rank))
        ]
    text = "\n".join(lines)
    print(text)
    if not arguments.no_write:
        put("hook", text)


if __name__ == "__main__":
    main()
