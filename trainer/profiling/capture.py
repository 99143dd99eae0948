"""Profiles of a few steps, by schedule or as asked. While there is none a step costs three comparisons."""

import gc
import json
import logging
import os
import statistics
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch.profiler import ProfilerActivity, profile, record_function, schedule

from ciuic_hook._runtime.stopwatch import stopwatch
from ciuic_progress import WorkerPage
from contract.config.sections.profile import Profile
from contract.installation import module_command
from contract.protocol.profile import RankProfile, trace_of, write_profile
from contract.states import Phase
from trainer.profiling.parts import Parts
from trainer.profiling.summary import PREFIX
from trainer.runtime.worker import Worker

log = logging.getLogger(__name__)

SCHEDULED = "schedule"
_PLAIN = 20  # unprofiled steps to compare with,
_FEWEST = 3  # and with fewer no comparison is made
_PATIENCE_S = 600.0
_LAST_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Wish:
    """So many steps on these ranks, for this order."""

    order: str
    steps: int
    ranks: tuple[int, ...]


class Profiler:
    """Called by every rank between two steps. All know of every profile, so that all agree on which steps it has."""

    def __init__(
        self, wanted: Profile, worker: Worker, page: WorkerPage, network: Any, *, world_size: int, cuda: bool
    ) -> None:
        self._network = network
        self._wanted, self._worker, self._page = wanted, worker, page
        self._size, self._cuda = world_size, cuda
        self._plain: deque[float] = deque(maxlen=_PLAIN)
        self._asked: list[Wish] = []
        self._ends_at: int | None = None  # the last step of the profile that is going on, on any rank
        self._capture: _Capture | None = None
        self._writing: list[threading.Thread] = []
        self._since: float | None = None

    def ask(self, order: Mapping[str, Any]) -> None:
        """An order of a person or the supervisor, the same on all ranks at the same step."""
        steps, ranks = int(order.get("steps") or self._wanted.steps), order.get("ranks") or self._wanted.ranks
        self._asked.append(
            Wish(order=str(order["id"]), steps=steps, ranks=tuple(int(rank) for rank in ranks))
        )

    def between(self, step: int, meet: Callable[[], object] = lambda: None) -> None:
        """After `step`, before the next one. `meet` returns when all ranks have called it.

        Starting, stopping and exporting can take minutes. All ranks spend that time in the profile phase: one that went
        ahead would stand still in the next step, whose timeout is a few step times.
        """
        seconds = None if self._since is None else time.perf_counter() - self._since
        if self._capture is not None:
            self._capture.between(seconds)
        elif seconds is not None and self._ends_at is None:
            self._plain.append(seconds)
        ends = self._ends_at is not None and step >= self._ends_at
        wish = self._next(step) if ends or self._ends_at is None else None
        if ends or wish is not None:
            self._page.mark(step=step, phase=Phase.PROFILE)
            self._finish()
            if wish is not None:
                self._begin(wish, step)
            meet()
        self._since = time.perf_counter()

    def close(self) -> None:
        """The training is over: keep what was recorded, and wait for what is being written."""
        if self._capture is not None:
            self._capture.detach()
        if self._ends_at is not None or self._writing:
            self._page.enter(Phase.PROFILE)
        self._finish()
        deadline = time.monotonic() + _LAST_S
        for thread in self._writing:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _next(self, step: int) -> Wish | None:
        if self._asked:
            return self._asked.pop(0)
        every = self._wanted.every_steps
        if step in self._wanted.at_steps or (every and step and not step % every):
            return Wish(order=SCHEDULED, steps=self._wanted.steps, ranks=tuple(self._wanted.ranks))
        return None

    def _begin(self, wish: Wish, step: int) -> None:
        ranks = tuple(rank for rank in dict.fromkeys(wish.ranks) if rank < self._size)
        self._ends_at = step + 1 + wish.steps
        if self._worker.rank not in ranks:
            return
        facts = RankProfile(
            run=self._worker.run.run_id,
            attempt=self._worker.attempt,
            generation=self._worker.generation,
            order=wish.order,
            first_step=step + 2,
            steps=wish.steps,
            rank=self._worker.rank,
            ranks=ranks,
            plain_s=statistics.median(self._plain) if len(self._plain) >= _FEWEST else None,
            profiled_s=0.0,
            stopped_s=0.0,
        )
        log.info("profiles steps %d to %d for %s", step + 2, step + 1 + wish.steps, wish.order)
        try:
            self._capture = _Capture(facts, self._page, self._network, cuda=self._cuda)
        except RuntimeError as error:  # another profiler is at work in this process, or the device has none
            self._fail(facts, error)

    def _finish(self) -> None:
        """Stop and export here: both hold the interpreter, so a thread would stall the next step instead."""
        capture, self._capture, self._ends_at = self._capture, None, None
        if capture is None:
            return
        raw = trace_of(self._place(capture.facts), capture.facts.rank).with_suffix("")
        try:
            if not capture.stop(raw):
                return
        except Exception as error:  # a profile is never worth a training
            self._fail(capture.facts, error)
            return
        thread = threading.Thread(target=self._write, args=(capture.facts, raw), name="profile", daemon=True)
        del capture
        gc.collect()  # torch's profiler is a reference cycle; freeing its events takes long too
        self._writing = [item for item in self._writing if item.is_alive()]
        self._writing.append(thread)
        thread.start()

    def _write(self, facts: RankProfile, raw: Path) -> None:
        """In a thread; what costs time is done by a process of its own."""
        try:
            task = {"profile": asdict(facts), "trace": str(raw), "keep": self._wanted.keep}
            done = subprocess.run(
                module_command("trainer.profiling"),
                input=json.dumps(task),
                text=True,
                capture_output=True,
                timeout=_PATIENCE_S,
                check=False,
            )
            if done.returncode:
                lines = done.stderr.strip().splitlines() or [f"exit {done.returncode}"]
                raise RuntimeError(lines[-1])
            log.info("profile of steps %d…: %s", facts.first_step, raw.parent)
        except Exception as error:  # a profile is never worth a training
            self._fail(facts, error)

    def _fail(self, facts: RankProfile, error: Exception) -> None:
        log.warning("no profile of steps %d…: %s", facts.first_step, error)
        try:
            place = self._place(facts)
            place.mkdir(parents=True, exist_ok=True)
            write_profile(place, replace(facts, error=f"{type(error).__name__}: {error}"))
        except OSError as second:
            log.warning("and that could not be written: %s", second)

    def _place(self, facts: RankProfile) -> Path:
        return self._worker.run.attempt(facts.attempt).profile(facts.generation, facts.first_step)


class _Capture:
    """The recording of one profile on this rank: a step that warms up, then those that count."""

    def __init__(self, facts: RankProfile, page: WorkerPage, network: Any, *, cuda: bool) -> None:
        self.facts, self._page = facts, page
        self._took: list[float] = []
        self._passed = 0
        self._region: record_function | None = None
        os.environ.setdefault("KINETO_LOG_LEVEL", "5")  # its progress is nobody's news
        activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if cuda else [])]
        self._profile = profile(
            activities=activities,
            schedule=schedule(wait=0, warmup=1, active=facts.steps, repeat=1),
            profile_memory=True,
        )
        self._profile.start()
        self._parts = Parts(network)
        stopwatch.listener = self._enter

    def between(self, seconds: float | None) -> None:
        """A step has ended, after so many seconds."""
        self._leave()
        if self._passed and seconds is not None:
            self._took.append(seconds)
        self._passed += 1
        if self._passed > self.facts.steps:
            self.detach()
        else:
            self._profile.step()

    def detach(self) -> None:
        """Record no more regions and parts."""
        self._leave()
        stopwatch.listener = None
        self._parts.close()

    def stop(self, trace: Path) -> bool:
        """End the recording and export it. False if it has no step that counts."""
        begun = time.perf_counter()
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        self._profile.stop()
        if not self._took:
            return False
        self._page.enter(Phase.PROFILE)
        trace.parent.mkdir(parents=True, exist_ok=True)
        self._profile.export_chrome_trace(str(trace))
        self.facts = replace(
            self.facts,
            steps=len(self._took),
            profiled_s=statistics.median(self._took),
            stopped_s=time.perf_counter() - begun,
        )
        return True

    def _enter(self, region: str) -> None:
        self._leave()
        self._region = record_function(PREFIX + region)
        self._region.__enter__()

    def _leave(self) -> None:
        if self._region is not None:
            self._region.__exit__(None, None, None)
            self._region = None
