"""Finds the newest intact state, and restores it from a replica (mirror, backup) if it is missing or corrupt."""

import logging
import os
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from ciuic.config import RunConfig
from ciuic.formats.checkpoints import manifest
from ciuic.formats.checkpoints.manifest import Checkpoint, ManifestError, Shard, read_resumes
from ciuic.formats.layout import parse_checkpoint_name
from ciuic.formats.snapshots.records import Located
from ciuic.replicas.fetch import fetch, stage_shard
from ciuic.replicas.rate_limit import Pace
from ciuic.replicas.report import read_report
from ciuic.replicas.store import Store, StoreError, Trouble
from ciuic.replicas.target import Kind, open_store, settings_of, wanted
from ciuic.trainer.checkpointing.verification import damaged_shards, first_flaw, share_of
from ciuic.trainer.runtime.shared_reads import Member, SharedReads
from ciuic.trainer.runtime.worker import Worker
from ciuic_hook.shared.run_name import unique_name
from ciuic_hook.shared.training.choice import Candidate, Rules, Tier, resolve

log = logging.getLogger(__name__)
_Found = Checkpoint | Located | None


class ReplicaRestore:
    """Restores a checkpoint from a replica on rank 0, only if the local ones are missing, damaged or older.

    `team`: the ranks that share the reading. `restored_from`: the store that it came from, or "".
    `why_not`: what prevented a restore, for a refusal's text.
    """

    def __init__(self, config: RunConfig, worker: Worker, team: SharedReads) -> None:
        self._config, self._run = config, worker.run
        self.team = team
        self.restored_from = self.why_not = ""
        self._stores: dict[Kind, Store] = {}
        self._damaged_step = -1  # of the newest checkpoint here that was complete and is damaged

    def _resolve(
        self, worker: Worker, local: Iterable[Candidate], load: Callable[[Candidate], _Found]
    ) -> _Found:
        """What `load` gives for the best of `local`, or a copy that is better."""
        bounds, waiting = worker.bounds, list(wanted(self._config))
        at = (worker.attempt, worker.generation)
        rules = Rules(at, bounds.min_step, bounds.max_step, read_resumes(self._run))

        def more(best: Candidate | None) -> list[Candidate]:
            for kind in [kind for kind in waiting if self._worth_asking(kind, best, rules)]:
                waiting.remove(kind)
                if found := self._list(kind):
                    return found
            return []

        def fetch_or_load(chosen: Candidate) -> _Found:
            return self._fetch(chosen) if chosen.tier is Tier.COPY else load(chosen)

        return resolve(local, rules, fetch_or_load, more)

    def _worth_asking(self, kind: Kind, best: Candidate | None, rules: Rules) -> bool:
        """Only when something is amiss, so that a place that does not answer delays no usual start."""
        step = best.step if best else -1
        if self._damaged_step > step or (best is None and rules.min_step > 0):
            return True
        try:
            report = read_report(self._run, kind)
        except (OSError, ValueError) as error:
            self._pass_over(f"{kind}: {error}")
            return best is None
        newest = report.newest if report else None
        return newest is not None and newest[0] > step and rules.allow(newest[0], newest[1:])

    def _list(self, kind: Kind) -> list[Candidate]:
        try:
            store = self._stores[kind] = open_store(
                self._config, kind, unique_name(self._run.path), os.environ
            )
            return _listed(store.names(), Tier.COPY, kind)
        except (StoreError, OSError) as error:
            self._pass_over(f"{kind}: {error}")
            return []

    def _fetch(self, copy: Candidate) -> Checkpoint | None:
        kind, name, started = Kind(copy.place), copy.name, time.perf_counter()
        if (store := self._stores.get(kind)) is None:
            return None
        pace = Pace(
            settings_of(self._config, kind).bandwidth_mb_s * 1e6, clock=time.monotonic, wait=time.sleep
        )
        stage = partial(self._stage, kind, store, pace)
        try:
            found = fetch(self._run, name, store, moved=self.team.member.moved, pace=pace, stage=stage)
        except ManifestError as error:
            self._pass_over(f"{kind}: {name}: {error}")
            return None
        except (StoreError, OSError) as error:
            if not isinstance(error, StoreError) or error.trouble not in {Trouble.CORRUPT, Trouble.MISSING}:
                del self._stores[kind]  # the place does not answer: it would not for an older one either
            self._pass_over(f"{kind}: {error}")
            return None
        log.warning(
            "%s restored from %s in %.1f s: %d files fetched, %d already intact",
            name,
            store.where,
            time.perf_counter() - started,
            found.fetched,
            found.kept,
        )
        if not found.checkpoint.valid:
            self._pass_over(f"{name}: {found.checkpoint.reason}")
            return None
        self.restored_from = store.where
        return found.checkpoint

    def _stage(
        self, kind: Kind, store: Store, pace: Pace, directory: Path, shards: Sequence[Shard]
    ) -> list[Shard]:
        """Download the shards that are not right here, and return them.

        All ranks download, unless one limit of bandwidth holds for all. Rank 0 tries again what they could not get:
        its node may be the only one that reaches the copy, and its error is the one to report.
        """
        wrong = left = damaged_shards(self.team, directory, shards)
        if self.team.member.size > 1 and not settings_of(self._config, kind).bandwidth_mb_s:
            task = partial(_stage_share, self._config, kind, unique_name(self._run.path), directory, wrong)
            left = [shard for failed in self.team.on_all(task) for shard in failed]

        def stage_the_rest(member: Member) -> None:
            for shard in left:
                stage_shard(store, directory, shard, moved=member.moved, pace=pace)

        self.team.on_leader(stage_the_rest)
        return wrong

    def _pass_over(self, why: str) -> None:
        if why not in self.why_not:
            log.warning("no copy was brought back from the %s", why)
            self.why_not += f"; {why}"


def newest_state(worker: Worker, recall: ReplicaRestore, snapshot: Located | None) -> _Found:
    """Only the state that is chosen is read. Logs why others are passed over."""

    def load(chosen: Candidate) -> _Found:
        if chosen.tier is not Tier.DISK:
            return snapshot
        path = worker.run.checkpoints / chosen.name
        found = manifest.examine(path, deep=True, verify=partial(first_flaw, recall.team))
        if found.valid:
            return found
        log.warning("checkpoint %s skipped: %s", chosen.name, found.reason)
        if (path / manifest.NAME).exists():  # else a save that did not finish: nobody has a copy
            recall._damaged_step = max(recall._damaged_step, chosen.step)  # noqa: SLF001
        return None

    local = _listed((path.name for path in manifest.directories(worker.run)), Tier.DISK)
    local += _listed([snapshot.name], snapshot.tier) if snapshot else []
    return recall._resolve(worker, local, load)  # noqa: SLF001


def _listed(names: Iterable[str], tier: Tier, place: str = "") -> list[Candidate]:
    parsed = ((name, parse_checkpoint_name(name)) for name in names)
    return [Candidate(name, tier, found[0], found[1:], place) for name, found in parsed if found]


def _stage_share(
    config: RunConfig, kind: Kind, run_id: str, directory: Path, shards: Sequence[Shard], member: Member
) -> list[Shard]:
    """Download this rank's share of the shards. Returns those that it did not get."""
    left = [shards[at] for at in share_of([shard.size for shard in shards], member.rank, member.size)]
    unlimited = Pace(0.0, clock=time.monotonic, wait=time.sleep)
    try:
        store = open_store(config, kind, run_id, os.environ)
        while left:
            stage_shard(store, directory, left[0], moved=member.moved, pace=unlimited)
            del left[0]
    except (StoreError, OSError) as error:
        log.warning("%d files of %s are left to rank 0: %s", len(left), directory.name, error)
    return left
