"""What tests/programs/record_start.sh was started with."""

import os
import subprocess
import sys
from pathlib import Path

from ciuic.formats.journal import events as ev
from tests.waiting import wait_for

TOKEN, ROTATED = "hf_" + "aB3" * 11, "hf_" + "zY9" * 11
COMMAND = ("sh", "record.sh")
ARGUMENTS = (
    "",
    "a b",
    "'\"",
    "1\n2",
    "$HOME",
    "${HOME}",
    "~/a",
    "{checkpoint}",
    "{step}",
    "%j",
    "*",
    "{secret:HOME}",
)
DATA = {
    "TARGET_KEY": "corrected",
    "DATASET_KEY": "wiki_zh",
    "PASS_AT_K": "1,10,100",
    "DB_PASS": "hunter2hunter",
    "LISTEN_PORT": "80",
    "SSH_HOST": "storage",
    "MAKEFLAGS": "-j8",
    "EMPTY": "",
    "LINES_OF_TEXT": "a\nb, c",
}
# What the hook and NCCL's flight recorder need.
ADDED = (
    "CIUIC_",
    "PYTHONPATH",
    "BASH_ENV",
    "PYTHONUNBUFFERED",
    "TORCH_FR_",
    "TORCH_NCCL_TRACE_",
)


def prepare(harness, starts: int) -> None:
    harness.add("record_start.sh", "record.sh")
    (harness.project / "last").write_text(str(starts))


def start(folder: Path, number: int) -> list[str]:
    """The working directory, the umask and the arguments."""
    return (folder / f"start{number}").read_text().split("\0")[:-1]


def variables(folder: Path, number: int) -> dict[str, str]:
    entries = os.fsdecode((folder / f"environment{number}").read_bytes()).split("\0")[:-1]
    pairs = (entry.partition("=")[::2] for entry in entries)
    return {name: value for name, value in pairs if not name.startswith(ADDED)}


def ciuic(harness, *arguments, shell: dict[str, str], **options) -> subprocess.CompletedProcess[str]:
    """In a new interpreter, with exactly these variables."""
    command = [sys.executable, "-P", "-m", "ciuic", *arguments]
    options = {"cwd": harness.project, "capture_output": True, "text": True, "timeout": 200} | options
    return subprocess.run(command, env=shell, check=False, **options)


def wait_for_alert(harness, run) -> str:
    """The one alert of a run that waits, which has no job meanwhile."""
    (text,) = wait_for(lambda: [text for text in harness.bot.texts() if "waiting for variables" in text], 200)
    assert run.history().newest.submitted_at is None
    assert len(run.events(ev.SubmitFailed)) == 1
    return text
