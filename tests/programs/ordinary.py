"""Programs that are no trainings. The argument names a function."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
import zipfile
from pathlib import Path


def credentials():
    print(json.dumps({"a": "connect(user='app', password='example')"}))
    print(json.dumps({"id": 7, "key": "0123456789abcdef" * 2, "secret": "sesame"}))


def embeddings():
    for number in range(4000):
        print(json.dumps({"id": number, "embedding": [0.123456789] * 1536}))


def scores():
    for line in sys.stdin:
        print(int(line) * 7 % 100_003)


def twice():
    start = sys.stdin.tell()
    first = sys.stdin.read()
    sys.stdin.seek(start)
    print(first.split(), first == sys.stdin.read())


def early():
    """Its output looks like that of a training that was interrupted."""
    with Path("starts").open("a") as file:
        file.write("started\n")
    for step in range(1, 4):
        print(f" iteration {step}/ 9 | lm loss: 1.0 |")
    print("time limit reached, exiting")


def error_text():
    try:
        raise RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB")
    except RuntimeError:
        traceback.print_exc()
    print("went on")


def caught_child():
    for text in ("raise MemoryError", "import os; os.abort()", "pass"):
        print(subprocess.run([sys.executable, "-c", text], check=False).returncode)


def pool():
    with multiprocessing.Pool(2) as workers:
        for result in [workers.apply_async(int, [text]) for text in ("1", "one", "3")]:
            try:
                print(result.get())
            except ValueError as error:
                print(error)


def with_child():
    """Its own lines wait in its buffer, so the child's come first."""
    print("parent")
    subprocess.run(["echo", "child"], check=True)
    sys.stdout.buffer.write(b"bytes\n")


def with_torch():
    print("before the import")
    import torch

    print(torch.nn.Linear(2, 2)(torch.ones(2)).shape)
    with_child()


def cancelled_alarm():
    signal.alarm(500)
    import torch

    print(torch.ones(1), signal.alarm(0) > 0)


def suspended_child():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        child.send_signal(signal.SIGSTOP)
        time.sleep(8)  # what the program does meanwhile: longer than the limit for a stopped process
        child.send_signal(signal.SIGCONT)
        child.communicate(b"continued\n")


def archive():
    """In a file, zipfile goes back to write each member's size."""
    with zipfile.ZipFile(sys.stdout.buffer, "w") as file:
        file.writestr(zipfile.ZipInfo("a"), "text")


def daemon():
    """Answers one question after its parent has exited."""
    if not os.fork():
        os.setsid()
        if not os.fork():
            question = Path("ask").read_text()
            print("asked", file=sys.stderr, flush=True)
            Path("answer").write_text(question.upper())
        os._exit(0)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
