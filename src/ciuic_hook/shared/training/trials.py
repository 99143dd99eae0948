"""Tells a run's independent trainings apart, such as the trials of a sweep."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import Any
from weakref import WeakKeyDictionary

from ciuic_hook.shared import process_role
from ciuic_hook.shared.record import RankRecord, read_records
from ciuic_hook.shared.training.weights import Weights

MAY_DIVERGE = "trials-may-diverge"  # a file in the mailbox: NaN ends a process only for a restart


class Trials:
    """Numbers the trials from 0. Optimizers belong to one trial if they train the same parameters, or take turns.

    A parameter is known by its storage: `Module.to` may refuse a tensor that has a weak reference.
    """

    def __init__(self) -> None:
        self.current: int | None = None
        self._trained: WeakKeyDictionary[Any, Weights] = WeakKeyDictionary()

    def assign(self, owner: Any, weights: Weights, others: Collection[Weights]) -> int:
        """Give `weights` their trial, at their first update."""
        storages = [tensor.untyped_storage() for _, tensor in weights.tensors(owner, frozen=False)]
        related = [self._trained[item] for item in storages if item in self._trained]
        related += [item for item in others if item.updates == 1 and item.created_in == weights.created_in]
        new = int(_follows_another_process()) if self.current is None else self.current + 1
        weights.trial = min((item.trial for item in related if item.trial is not None), default=new)
        self._trained.update(dict.fromkeys(storages, weights))
        return weights.trial

    def enter(self, trial: int, others: Collection[Weights]) -> None:
        """If an earlier trial continues, those that began in between were parts of it."""
        self.current = trial
        for item in (*others, *self._trained.values()):
            if item.trial is not None and item.trial > trial:
                item.trial, item.after = trial, 0


def has_trained(record: RankRecord) -> bool:
    """After a restart, a finished training is repeated without a step."""
    return record.stepped or record.finished


def trained_path(directory: str, node: str) -> str:
    """The agent creates it before it removes the record of a rank that has trained and exited with 0."""
    return os.path.join(directory, f"{node}-trained")


def no_restart_path(directory: str, node: str) -> str:
    """The agent creates it to answer a rank whose weights are not finite."""
    return os.path.join(directory, f"{node}-no-restart")


def _follows_another_process() -> bool:
    place = process_role.directory(), process_role.node()
    ended = (record for record in read_records(*place) if record.exit_code == 0)
    return any(map(has_trained, ended)) or os.path.exists(trained_path(*place))
