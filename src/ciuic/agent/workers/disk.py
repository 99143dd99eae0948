"""Forecasts which save will not fit the disk. A thread measures, since a file system can hang."""

import bisect
import contextlib
import os
import shutil
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path

from ciuic.agent.containment import contained
from ciuic.agent.heartbeat import Report
from ciuic.config import RunConfig
from ciuic.formats.checkpoints import manifest
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.training import TrainingStatus
from ciuic.formats.snapshots.records import FLUSHED
from ciuic.states import Phase
from ciuic.system import nfs
from ciuic_hook.shared.saves.ledger import EntryReader, Kind, newest, of_kind, unconfirmed_saves
from ciuic_hook.shared.saves.protection import stamps
from ciuic_hook.shared.saves.space import PLAN, free_space

_SHARE, _SLOWEST_S = 0.02, 60.0  # of the time, for measuring


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The saves that follow the one at `step`. Each is written before an older one is deleted. 0 is unknown."""

    folder: str
    size: int
    step: int
    every: int = 0
    offset: int = 0  # of their steps from the multiples of `every`
    last: int = 0
    more: int = 0  # so many are added before rotation begins
    spacing: int = 0  # after that, one in so many steps stays for good


def forecast(plan: Plan, step: int, free: int) -> dict[str, object]:
    """The first save that will not fit, and the bytes that all of them need. Empty if they fit."""
    done = max(plan.step, step - 1)
    first = done + plan.every - (done - plan.offset) % plan.every if plan.every else 0
    count = 1 + len(range(first, plan.last, plan.every)) if plan.every else 1

    def needed(index: int) -> int:
        kept = max(0, index - plan.more) * plan.every // max(plan.spacing, plan.every) if plan.spacing else 0
        return plan.size * (1 + min(index, plan.more) + kept)

    if 0 < plan.last <= plan.step or (index := bisect.bisect(range(count), free, key=needed)) == count:
        return {}
    sizes = {"free": free, "size": plan.size, "needed": needed(count - 1)}
    at = min(first + index * plan.every, plan.last or first)
    return {"folder": plan.folder, "step": at, "next": not index, **sizes}


class DiskWatch:
    """Forecasts disk space. A rotation may free space late, so `facts` needs two forecasts of a kind in a row."""

    def __init__(self, run: RunDir, config: RunConfig) -> None:
        self.facts: dict[str, object] | None = None
        self.seen = ((0, 0), Report())  # the generation, and its report if this is its first node
        self._run, self._config, self._entries = run, config, EntryReader(str(run.saves), nfs.open_shared)
        self._kind: object = ""

    def start(self, period_s: float) -> None:
        def work() -> None:
            while True:
                began = time.monotonic()
                with contained("the disk forecast"), contextlib.suppress(OSError):
                    self.measure()
                time.sleep(min(max(period_s, (time.monotonic() - began) / _SHARE), _SLOWEST_S))

        threading.Thread(target=work, name="disk", daemon=True).start()

    def measure(self) -> None:
        """Only between saves: from the step after one, when its rotation is over."""
        at, report = self.seen
        training, live = (
            report.training or TrainingStatus(),
            [it for it in report.workers if it.exit_code is None],
        )
        if not live or training.finished or any(item.phase is Phase.SAVE for item in live):
            return
        step = max(training.counted, *(item.step for item in live))
        plan = self._of_script(at, training.total) if self._config.job.command else self._of_trainer(at)
        if plan is None or 0 < step == plan.step or not shutil.disk_usage(plan.folder).total:
            return
        found = forecast(plan, step, free_space(plan.folder))
        kind, self._kind = self._kind, found.get("next")
        if kind == self._kind:
            self.facts = found

    def _of_trainer(self, at: tuple[int, int]) -> Plan | None:
        run, settings = self._config.run, self._config.checkpoint
        names = manifest.directories(self._run)
        found = [manifest.examine(path, deep=False, verify=lambda *_: "") for path in names[:2]]
        saves = [item.manifest for item in found if item.manifest]
        if not saves or any(not item.manifest and (item.attempt, item.generation) == at for item in found):
            return None
        save, own = saves[0], [it.step for it in saves if it.attempt == at[0] and FLUSHED not in it.facts]
        plan = Plan(
            folder=str(self._run.checkpoints),
            size=save.size,
            step=save.step,
            every=settings.interval_steps,
            last=run.steps or -(-save.step * run.tokens // max(1, save.tokens)),
            more=max(0, settings.keep_last - len(names)),
            spacing=settings.keep_every_steps,
        )
        return _with_interval(plan, own)

    def _of_script(self, at: tuple[int, int], total: int) -> Plan | None:
        """Only if its settings are known: any other program may delete a checkpoint before it writes the next."""
        entries = self._entries._poll()  # noqa: SLF001
        latest, start = newest(entries, Kind.SAVED), newest(entries, Kind.STARTED)
        training = latest.training if latest else ""
        saves = [item for item in of_kind(entries, Kind.SAVED, training) if item.reason != FLUSHED]
        if not saves or any(
            (item.at, item.training) == (at, training) for item in unconfirmed_saves(entries)
        ):
            return None
        save, paths = saves[-1], [item.path for item in saves]
        in_place = save.rewritten or (paths[-2] == save.path if len(paths) > 1 else save.step is None)
        ended = start is not None and start.training != training
        visible = self.facts or Path(save.path).exists()  # in a container, it may be another folder than here
        if PLAN not in save.source or ended or not visible or (in_place and not save.kept):
            return None
        every, last, more = save.source[PLAN]
        plan = Plan(
            folder=save.folder,
            size=sum(size for size, _ in (save.files or stamps(save.folder, [save.path])).values()),
            step=save.step or 0,
            every=every,
            last=total if last is None else last,
            more=max(0, (more or 0) - (latest is not save)),  # a flushed snapshot is rotated too
            spacing=int(more is None and all(map(os.path.exists, paths))),  # a callback may delete them
        )
        return _with_interval(plan, [item.step or 0 for item in saves if item.attempt == at[0]])


def _with_interval(plan: Plan, steps: list[int]) -> Plan:
    """Without a setting, that of the last two saves. `steps`: of this job, since one that ends saves out of turn."""
    known = sorted(set(steps))
    if plan.every or len(known) < 2:
        return plan
    return replace(plan, every=known[-1] - known[-2], offset=known[-1])
