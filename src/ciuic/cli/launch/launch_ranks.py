"""Starts a program that measures between ranks: all ranks here, or the one rank that this Slurm task is."""

import contextlib
import os
import re
import socket
import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed

from ciuic.slurm.scheduler import squeue
from ciuic.system.hostlist import expand
from ciuic.system.installation import module_command

_PORT = 29_400
_ASK_S = 10.0
_ADDRESS = re.compile(r"\bNodeAddr=(\S+)")


class RanksError(Exception):
    """A rank failed or did not end in time; the message is for people."""


def run(module: str, arguments: Sequence[str], *, ranks: int, limit_s: float) -> str:
    """Run the program on all ranks. Returns what rank 0 printed last; "" when rank 0 is another task.

    Raises:
        RanksError: see there.
    """
    mine = as_task(os.environ)
    if mine is not None:
        return _wait([_start(module, arguments, mine)], limit_s)
    with contextlib.closing(socket.socket()) as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    children = [
        _start(
            module,
            arguments,
            {
                "RANK": str(rank),
                "WORLD_SIZE": str(ranks),
                "LOCAL_RANK": str(rank),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
            },
        )
        for rank in range(ranks)
    ]
    return _wait(children, limit_s)


def as_task(environment: Mapping[str, str]) -> dict[str, str] | None:
    """Torchrun's variables for this task of an `srun` with more than one, None outside of one. What is set stays."""
    if "RANK" in environment and "WORLD_SIZE" in environment:
        return {}
    tasks = int(environment.get("SLURM_NTASKS", "1"))
    if "SLURM_PROCID" not in environment or tasks < 2:
        return None
    nodes = expand(environment.get("SLURM_STEP_NODELIST") or environment["SLURM_JOB_NODELIST"])
    port = _PORT + int(environment.get("SLURM_JOB_ID", "0")) % 10_000
    return {
        "RANK": environment["SLURM_PROCID"],
        "WORLD_SIZE": str(tasks),
        "LOCAL_RANK": environment.get("SLURM_LOCALID", "0"),
        "MASTER_ADDR": environment.get("MASTER_ADDR") or reachable(nodes[0]),
        "MASTER_PORT": environment.get("MASTER_PORT", str(port)),
    }


def reachable(node: str) -> str:
    """The node's name where this machine knows it, else the address under which Slurm reaches it.

    Raises:
        RanksError: neither is to be had.
    """
    try:
        socket.getaddrinfo(node, None)
    except OSError:
        address = _address_in_slurm(node)
        if address:
            return address
        raise RanksError(
            f"no address of {node}, where rank 0 is: neither this machine's resolver nor scontrol has one; set MASTER_ADDR"
        ) from None
    return node


def _address_in_slurm(node: str) -> str:
    answer = squeue.ask(["scontrol", "--all", "show", "node", node, "-o"], _ASK_S)
    found = _ADDRESS.search(answer.out if answer else "")
    return found[1] if found and found[1] != node else ""


def _start(module: str, arguments: Sequence[str], variables: Mapping[str, str]) -> subprocess.Popen[str]:
    environment = {"OMP_NUM_THREADS": "1", **os.environ, **variables}
    command = module_command(module, *arguments)
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


def _wait(children: Sequence[subprocess.Popen[str]], limit_s: float) -> str:
    """The last line of the first child. A thread for each reads its pipes; the first failure ends all."""
    with ThreadPoolExecutor(len(children)) as pool:
        ends = [pool.submit(child.communicate) for child in children]
        try:
            for end in as_completed(ends, limit_s):
                rank = ends.index(end)
                if code := children[rank].returncode:
                    last = end.result()[1].strip().rsplit("\n", 1)[-1]
                    raise RanksError(f"rank {rank} ended with {code}: {last[:300]}")
        except TimeoutError:
            raise RanksError(f"no end within {limit_s:.0f} s: a rank hangs, or never came") from None
        finally:
            for child in children:
                child.kill()
    return ends[0].result()[0].strip().rsplit("\n", 1)[-1]
