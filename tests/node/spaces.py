"""Network namespaces as nodes: agents as Slurm would start them, each in its own."""

import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from ciuic.config import RunConfig
from ciuic.formats.protocol.control import Control, write_control
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.slurm.submission.create import create_run
from ciuic.states import ControlPhase
from tests.harness.gates import standin_gate


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True, timeout=30)


def need_namespaces() -> None:
    """Skips where nobody may make them, as root in a container, or where they cannot be used, as in a bare chroot."""
    name = f"ciuic-try-{os.getpid()}"
    try:
        ip("netns", "add", name)
        ip("-n", name, "link", "set", "lo", "up")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"no network namespaces here: {error.stderr.strip()}")
    finally:
        subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True, timeout=30)


@contextlib.contextmanager
def agents(config: RunConfig, tmp_path: Path, nodes: Mapping[str, str]) -> Iterator[tuple]:
    """(run, start a node's agent, its beat); `nodes`: name → namespace, agent 0 first. The stand-in is held at step 1."""
    run = create_run(config, tmp_path / "runs")
    for folder in (run.attempt(1).alive, run.attempt(1).beats, run.attempt(1).logs):
        folder.mkdir(parents=True)
    write_control(run, Control(attempt=1, generation=1, phase=ControlPhase.PREPARE))
    children, gate = [], standin_gate(tmp_path, 1)

    def start(node, **environment):
        variables = {name: value for name, value in os.environ.items() if "SLURM" not in name} | {
            "SLURMD_NODENAME": node, "SLURM_PROCID": str(list(nodes).index(node)), "SLURM_JOB_ID": "77",
            "STANDIN_ARGS": shlex.join(["--step-time=0", f"--gates={tmp_path}"]),
        }  # fmt: skip
        agent = [sys.executable, "-P", "-m", "ciuic.agent", str(run.path), "1"]
        command = ["ip", "netns", "exec", nodes[node], *agent]
        children.append(subprocess.Popen(command, env=variables | environment))

    try:
        yield run, start, lambda node: read_beat(run.attempt(1).beat(node))
    finally:
        for child in children:
            child.kill()
            child.wait(30)
        gate.open()
