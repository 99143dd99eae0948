"""Runs another program for a check."""

import subprocess

from ciuic.messages import Message
from ciuic.slurm.scheduler.squeue import client_environment


def ask(seconds: float, *command: str) -> tuple[str, str]:
    """(what it printed, "") or ("", the problem)."""
    clean = client_environment()
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=seconds, env=clean, check=False
        )
    except subprocess.TimeoutExpired:
        return "", Message("doctor.client_timeout", command=command[0], seconds=seconds)
    except OSError as error:
        return "", str(error)
    said = done.stderr.strip().splitlines() or [Message("doctor.client_exited", code=done.returncode)]
    return ("", said[-1]) if done.returncode else (done.stdout, "")
