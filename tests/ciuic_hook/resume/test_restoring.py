"""A script opens its snapshot through the same requests as the built-in trainer."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from ciuic_hook.shared.saves.ledger import Kind
from ciuic_hook.shared.snapshots import reading
from ciuic_hook.shared.snapshots.client import Client
from ciuic_hook.shared.snapshots.names import PRIVATE, stored_name
from ciuic_hook.shared.snapshots.wire import SnapshotError
from ciuic_hook.snapshots.loader import SnapshotLoader


def test_a_ranks_private_files_are_united_although_the_server_restarts(tmp_path, monkeypatch):
    writers = {stored_name("t", PRIVATE + end): int(end[0]) for end in ("0", "0-tensors", "1", "1-tensors")}
    failures = [SnapshotError("the server has died")]

    def open_file(_client, _name, file, _holders):
        if failures:
            raise failures.pop()
        torch.save({file: torch.ones(1)}, tmp_path / file)
        return os.open(tmp_path / file, os.O_RDONLY)

    monkeypatch.setattr(Client, "open_file", open_file)
    monkeypatch.setattr(reading, "_RETRIES_S", (0.0,))
    job = SimpleNamespace(
        snapshot_variables=lambda _: {"CIUIC_SNAPSHOT_SOCKET": "unused", "CIUIC_GENERATION": "2"},
        mailbox=tmp_path,
        trainings=1,
    )
    restoring = SnapshotLoader(job, SimpleNamespace(rank=0), Mock(), SimpleNamespace(path=str))
    restoring._found = {
        "name": "s",
        "holders": dict.fromkeys(writers, ()),
        "ranks": writers,
        "manifest": {"facts": {"tag": ""}},
    }
    assert list(restoring._open(3).record) == list(writers)[:2]


@pytest.mark.parametrize("error", [None, RuntimeError("connection closed")])
def test_a_launcher_that_dies_during_a_resume_does_not_stop_the_run(trials, monkeypatch, error):
    trials.train("first", end="killed")
    trials.restart()
    monkeypatch.setattr(
        "ciuic_hook.resume.run_context.default_store", lambda: Mock(add=Mock(side_effect=error))
    )
    monkeypatch.setattr("ciuic_hook.resume.run_context.exit_with_note", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        trials.job.stop_if_saved("trainer")
    assert any(item.kind is Kind.BEHIND for item in trials.job.entries()) == (error is None)
