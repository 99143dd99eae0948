"""The process that copies the data set to this node's disk, for as long as its agent lives.

    python -P -m ciuic.agent.startup.staging_child AGENT_PID RUN_DIR STAGE

Each line on stdout is JSON: how much is here. It looks again now and then: room may have become free, a copy may have
been found damaged and removed.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from ciuic.agent.child import report
from ciuic.agent.workers.fork_server import die_with_parent
from ciuic.config import RunConfig, read_resolved
from ciuic.formats.checkpoints import manifest
from ciuic.formats.data.sampling import part_seed, shares
from ciuic.formats.data.staged import Shard
from ciuic.formats.layout import RunDir
from ciuic.messages import join
from ciuic.node.stage import Progress, Stager, in_order_of_use
from ciuic.replicas.data_sources import open_source

_AGAIN_S = 15.0
_AFTER_TROUBLE_S = 120.0  # nobody is helped by a server that is asked all the time
_TELL_S = 1.0


def position_of(run: RunDir) -> int:
    """Where the run will most likely go on: at the newest checkpoint that is complete, else at the start."""
    for directory in sorted(manifest.directories(run), reverse=True):
        with contextlib.suppress(OSError, ValueError):
            return manifest.decode((directory / manifest.NAME).read_bytes()).position
    return 0


def stagers_of(config: RunConfig, run: RunDir, stage: Path) -> list[Stager]:
    """A stager for each data set of this run, within one cap."""
    sources = config.data.sources
    share = shares([its.weight for its in sources])
    cap = int(config.node.stage_gb * 1e9)

    def order(part: int) -> Callable[[dict[str, Any]], Sequence[Shard]]:
        seed = config.run.seed if len(sources) == 1 else part_seed(config.run.seed, part)

        def shards(index: dict[str, Any]) -> Sequence[Shard]:
            position = position_of(run) * share[part] // sum(share)
            return in_order_of_use(index, length=config.batch.sequence_length, seed=seed, position=position)

        return shards

    return [
        Stager(
            source=open_source(its.path, config.data.store, os.environ),
            stage=stage,
            order=order(part),
            cap=cap,
        )
        for part, its in enumerate(sources)
    ]


def turn(stagers: Sequence[Stager], told: Callable[[Progress], None]) -> Progress:
    """One turn of each; `told` hears of all together."""
    done = [Progress(of=1)] * len(stagers)  # not complete before each has looked
    for number, stager in enumerate(stagers):

        def tell(progress: Progress, number: int = number) -> None:
            done[number] = progress
            told(together(done))

        stager.told = tell
        done[number] = stager.turn()
    return together(done)


def together(parts: Sequence[Progress]) -> Progress:
    """The progress of several data sets as one."""
    return Progress(
        shards=sum(its.shards for its in parts),
        of=sum(its.of for its in parts),
        bytes=sum(its.bytes for its in parts),
        of_bytes=sum(its.of_bytes for its in parts),
        problem=join(dict.fromkeys(its.problem for its in parts if its.problem)),
    )


class _ProgressPrinter:
    """Prints progress only when it has changed, and at most every `_TELL_S` unless `at_once`."""

    def __init__(self) -> None:
        self._said = Progress()
        self._said_at = float("-inf")

    def tell(self, progress: Progress, *, at_once: bool = False) -> None:
        now = time.monotonic()
        if progress == self._said or (not at_once and now - self._said_at < _TELL_S):
            return
        self._said, self._said_at = progress, now
        report(**asdict(progress))


def main(arguments: Sequence[str]) -> int:
    """Until the agent ends."""
    die_with_parent(int(arguments[0]))
    run, stage = RunDir(path=Path(arguments[1])), Path(arguments[2])
    os.nice(10)
    stagers, teller = stagers_of(read_resolved(run.config), run, stage), _ProgressPrinter()
    while True:
        progress = turn(stagers, teller.tell)
        teller.tell(progress, at_once=True)
        time.sleep(_AFTER_TROUBLE_S if progress.problem else _AGAIN_S)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
