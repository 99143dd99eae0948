"""Takes the built-in trainer's place: resumes from a snapshot, takes one at ten times its generation, and waits to be ended."""

import os
import signal
import sys

from ciuic.formats.checkpoints.manifest import Bounds
from ciuic.formats.layout import checkpoint_name
from ciuic.formats.snapshots.client import SnapshotClient
from tests.agent.snapshots.ranks import content, file_of, fill, manifest_of, read


def main(*_) -> int:
    rank, size, generation = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "CIUIC_GENERATION"))
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    client, file = SnapshotClient.connect(os.environ, rank), file_of(rank)
    found = client.find(bounds=Bounds(), skip_windows=(), newer_than=-1).found if generation > 1 else None
    if found is not None:
        assert read(client, found, file) == content(found.manifest.step, rank)
        sys.stdout.write(f"rank {rank} resumed from {found.name} ({found.tier})\n")
    step = generation * 10
    name = checkpoint_name(step, 1, generation)
    fill(client.begin(name, {file: 5000}, keep=found.name if found else "")[file], content(step, rank))
    client.commit(name, manifest_of(step, generation, size))
    assert client.sealed(60)
    sys.stdout.write(f"rank {rank} sealed step {step}\n")
    while True:
        signal.pause()
