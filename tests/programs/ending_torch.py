"""A plain loop or a Trainer that misbehaves once, at step 14, as its arguments say."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

WANTED = set(sys.argv[1:])
rank = int(os.environ.get("RANK", "0"))
again = Path("again").exists()


def note(name, value):
    with Path(name).open("a") as file:
        print(value, file=file)


def misbehave(step):
    time.sleep(0.1)
    if "rollout" in WANTED and step in {14, 20}:
        subprocess.run(
            [sys.executable, "-c", "import time\nend = time.time() + 12\nwhile time.time() < end: pass"],
            check=True,
        )
    if "alone" in WANTED and step == 4 and rank == 0:  # as a save that only one rank calls
        dist.barrier()
    if step != 14 or again:
        return
    if rank == 0:
        note("again", time.time())
    if "raises" in WANTED:
        threading.Thread(target=time.sleep, args=(600,)).start()
        raise ValueError("bad batch")
    if "dies" in WANTED:
        os.kill(os.getpid(), 9)
    deadlock()
    if rank == int(os.environ.get("WORLD_SIZE", "1")) - 1:
        if "locks" in WANTED:
            threading.Event().wait()
        if "exits" in WANTED:
            sys.exit(0)


def deadlock():
    if "broadcast" in WANTED:
        (dist.broadcast(torch.zeros(1), 1, groups[0]) if rank == 0 else dist.barrier(groups[1]))
    if "receives" in WANTED:
        dist.recv(torch.zeros(1), 1 - rank)
    if "groups" in WANTED:
        dist.all_reduce(torch.zeros(1), group=groups[rank])
    if "backward" in WANTED and rank == 1:  # while rank 0 waits in DDP's reducer
        dist.all_reduce(torch.zeros(1), group=groups[1])
    if "handles" in WANTED:
        dist.all_reduce(torch.zeros(1), group=groups[rank], async_op=True).wait()


def loop():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    start = max((int(path.stem[5:]) for path in Path().glob("step-*.json")), default=0)
    if rank == 0:
        note("starts", start)
    model = torch.nn.parallel.DistributedDataParallel(model) if dist.is_initialized() else model
    for step in range(start + 1, 31):
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        if step % 10 == 0 and rank == 0:
            Path(f"step-{step}.json").write_text("{}")
        misbehave(step)


def trainer():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x):
            if not self.training:
                raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
            return {"loss": super().forward(x).square().mean()}

    class Callback(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            if rank == 0:
                note("starts", state.global_step)

        def on_step_end(self, args, state, control, **_):
            misbehave(state.global_step)
            control.should_training_stop |= "stops" in WANTED and state.global_step == 14

    class Stream(torch.utils.data.IterableDataset):
        passes = 0

        def __iter__(self):
            self.passes += 1
            gone = ("once" in WANTED and self.passes > 1) or ("vanishes" in WANTED and again)
            return iter([] if gone else rows)

    options = {"eval_strategy": "steps", "eval_steps": 3} if "evaluates" in WANTED else {}
    if WANTED & {"once", "vanishes"}:  # the dispatcher raises an error for an empty stream
        options["accelerator_config"] = {"dispatch_batches": False}
    arguments = transformers.TrainingArguments(
        "out", max_steps=30, save_steps=10, use_cpu=True, report_to=[], **options
    )
    rows = [{"x": torch.ones(4)}] * 64
    data = Stream() if "stream" in WANTED else rows
    transformers.Trainer(
        Model(4, 1), arguments, train_dataset=data, eval_dataset=rows, callbacks=[Callback()]
    ).train()


if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    dist.init_process_group("gloo")
    groups = [dist.new_group([0, 1]) for _ in range(2)]
trainer() if "trainer" in WANTED else loop()
if "lingers" in WANTED:
    threading.Thread(target=lambda: [time.sleep(0.2) for _ in iter(Path("go").exists, True)]).start()
elif dist.is_initialized():
    dist.barrier()
    os._exit(0)  # a Gloo thread that frees its last call while Python shuts down aborts the process
