"""`catching_parent.py HOW`: a parent whose first child fails. `child FATE` is a rank without torch."""

import concurrent.futures
import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path


def train(fate):
    """Fails as `fate` says, once the file `go` exists. With `once`, only the first time."""
    import ciuic_progress

    page = ciuic_progress.page_from_environment()
    page.mark(step=3, phase=ciuic_progress.Phase.FORWARD)
    first = not Path("up").exists()
    Path("up").write_text(str(os.getpid()))
    while not Path("go").exists():
        time.sleep(0.02)
    if fate == "raises" or (fate == "once" and first):
        raise MemoryError("CUDA out of memory")
    if fate == "stopped":  # as for a snapshot that is rejected
        sys.modules["ciuic_hook.shared.log"].exit_with_note(1, "the next start does not use it")
    if fate == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    Path("trained").touch()


def child(fate):
    return subprocess.run([sys.executable, __file__, "child", fate], check=False).returncode


def main(how):
    if how == "child":
        train(sys.argv[2])
    elif how == "retries" and child("raises"):
        print("waiting", flush=True)
        time.sleep(6)  # longer than the limits of a hang
        sys.exit(child("completes"))
    elif how in {"raises", "killed", "stopped"}:
        print("the child ended with", child(how))
    elif how == "passes-on":
        sys.exit(child("raises"))
    elif how == "executor":
        with concurrent.futures.ProcessPoolExecutor(1) as pool, contextlib.suppress(RuntimeError):
            pool.submit(train, "killed").result()
        child("completes")
    elif how in {"pool", "pool-hangs"}:
        with multiprocessing.Pool(1) as pool:
            with contextlib.suppress(MemoryError):
                pool.apply(train, ("raises" if how == "pool" else "killed",))
            pool.apply(train, ("completes",))
    elif how == "first-rank":  # as Lightning starts its ranks
        train("completes")
        subprocess.Popen([sys.executable, __file__, "child", "raises"], env=os.environ | {"LOCAL_RANK": "1"})
        time.sleep(600)
    elif how == "prints":
        try:
            train("raises")
        except MemoryError:
            traceback.print_exc()
        train("completes")


if __name__ == "__main__":
    main(sys.argv[1])
