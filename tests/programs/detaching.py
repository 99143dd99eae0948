"""Leaves processes behind in each way that its arguments name, and exits with $CODE once they are at the gate `late`.

Each holds the lock `WAY.lock` for as long as it lives. After the gate it writes `WAY.done`.
"""

import fcntl
import os
import subprocess
import sys
import time
from pathlib import Path

import gate

# `torch`: imported before the run ends, and used afterwards. `late-torch`: imported afterwards.
STARTS = {
    "group": "{} &",
    "nohup": "nohup {} >nohup.out 2>&1 &",
    "setsid": "setsid {} &",
    "bare": "env -i {} &",
    "torch": "{} 2>torch.err &",
    "late-torch": "{} 2>late-torch.err &",
}


def work(way):
    if way == "torch":
        import torch

        torch.nn.Linear(1, 1)  # the hook parks a copy here
    lock = os.open(f"{way}.lock", os.O_CREAT | os.O_RDWR)
    fcntl.flock(lock, fcntl.LOCK_EX)
    Path(f"{way}.ready").touch()
    gate.reach(0, "late")
    if "torch" in way:
        import argparse

        import torch

        argparse.ArgumentParser().parse_args([])
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for factor in (1.0, *[float("nan")] * 30):
            (model(torch.ones(1)) * factor).backward()
            optimizer.step()
        torch.save(model.state_dict(), f"{way}.pt")
        torch.load(f"{way}.pt")
    Path(f"{way}.done").touch()


if sys.argv[1] == "--work":
    work(sys.argv[2])
    sys.exit()
for way in sys.argv[1:]:
    if way == "popen":
        subprocess.Popen([sys.executable, __file__, "--work", way])
    elif way != "daemon":
        subprocess.run(
            ["sh", "-c", STARTS[way].format('"$@"'), "sh", sys.executable, __file__, "--work", way],
            check=True,
        )
    elif not os.fork():
        os.setsid()
        if not os.fork():
            work(way)
        sys.exit()
while not all(Path(f"{way}.ready").exists() for way in sys.argv[1:]):
    time.sleep(0.02)
gate.reach(1)
sys.exit(int(os.environ.get("CODE", "0")))
