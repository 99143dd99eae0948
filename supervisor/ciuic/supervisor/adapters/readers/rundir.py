"""Polls a run directory. Reopens every file and remembers only what one poll cannot show.

That is: when each node's beat last moved, since when we have been looking, and what did not change since. A file
that cannot be read becomes a problem in words, never an exception and never "nothing there" (rule 3).
"""

import contextlib
import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.formats.checkpoints.pattern import CheckpointPattern
from ciuic.formats.layout import AttemptDir, RunDir
from ciuic.formats.protocol.control import Control, read_claim, read_control, read_go
from ciuic.formats.protocol.exits import WorkerExit, read_exits
from ciuic.formats.protocol.heartbeat import Heartbeat, read_beat
from ciuic.formats.protocol.non_finite import alerts_only
from ciuic.formats.protocol.requests import read_requests
from ciuic.replicas.report import Report, read_report
from ciuic.replicas.target import Kind, wanted
from ciuic.slurm.sbatch.job_output import last_lines, launch_lines
from ciuic.slurm.scheduler.platform import current
from ciuic.states import AgentPhase, ControlPhase, JobState, Phase
from ciuic.supervisor.adapters.lag import HeartbeatLag
from ciuic.supervisor.adapters.readers.checkpoints import CheckpointReader, ResumeReader
from ciuic.supervisor.adapters.readers.custom_script import ForeignProgram
from ciuic.supervisor.adapters.readers.flush import FlushProgress, read_flush_results
from ciuic.supervisor.adapters.readers.log_reader import LogReader
from ciuic.supervisor.adapters.readers.metrics_reader import CurveReader
from ciuic.supervisor.adapters.readers.model_facts import ModelFactsReader
from ciuic.supervisor.adapters.readers.saves import SavesReader
from ciuic.supervisor.core.detect.slurm_output import _out_of_memory, last_output, slurms_own
from ciuic.supervisor.core.model.observation import (
    CheckpointReading,
    LogLine,
    NodeSeen,
    Observation,
    QueueReading,
    ResumeFacts,
)
from ciuic.supervisor.core.model.progress_sources import has_signal
from ciuic.system import nfs
from ciuic.system.files import lock_is_held
from ciuic.system.masking import mask_lines, masker, strip_escapes
from ciuic_hook.shared.saves.ledger import is_resumed

if TYPE_CHECKING:
    from ciuic.supervisor.adapters.watcher import Watcher

T = TypeVar("T")
_STALL_S = (
    5.0  # no node of the run has beaten for so long, or for so many beats (or looks) where they are slower
)
_STALL_BEATS = 3
_RECORD_S = 10.0
_MOST_EXPLAINED = 64
_BEFORE_WORKERS = (AgentPhase.STARTING, AgentPhase.READY)


@dataclass(kw_only=True)
class _LastHeartbeat:
    """A node's newest beat, when (our monotonic clock) its sequence last moved, and whether we have seen it move."""

    path: Path
    beat: Heartbeat | None
    moved_at: float
    seen_to_move: bool


class Observer:
    """Builds an `Observation` of one run at each poll. After a long gap between polls, its timers restart."""

    def __init__(
        self,
        run: RunDir,
        read: Callable[[Path], Heartbeat | None] = read_beat,
        watcher: "Watcher | None" = None,
    ) -> None:
        """`watcher`: for the logs to be read as they grow; without it they are left alone."""
        self._run = run
        self._read = read
        self._logs = None if watcher is None else LogReader(watcher)
        self._pulses: dict[tuple[int, str], _LastHeartbeat] = {}
        self._usual: dict[str, float] | None = None
        self._checkpoints = CheckpointReader(run)
        self._resumes = ResumeReader(run)
        self._foreign = ForeignProgram()
        self._saves = SavesReader(run)
        self._curves = CurveReader(run)
        self._model = ModelFactsReader()
        self._lag = HeartbeatLag(run.path)
        self._flush = FlushProgress()
        self._lag_s = self._beat_s = 0.0
        self._at = (0, 0)
        self._since = 0.0
        self._running_since: float | None = None
        self._exits_since: float | None = None
        self._looked_at: float | None = None
        self._awake = False  # whether the poll before this one was recent, and of an attempt
        self._beaten_at: float | None = None  # when any node's beat moved last
        self._outage_ended_at: float | None = None
        self._stall_s = _STALL_S
        self._problems: list[str] = []
        self._job_words: dict[Path, tuple[tuple[str, ...], tuple[str, ...]]] = {}
        self._suspended = False
        self._stepped_at: dict[tuple[int, int], float] = {}  # generations that train without a resume record

    def poll(self, config: RunConfig, job: Callable[[int], QueueReading], now: float) -> Observation:
        """What can be seen now. `now` is this process's monotonic clock; `job` tells the queue's word on an attempt."""
        self._problems = []
        control = self._try(lambda: read_control(self._run), None)
        attempt, generation = control.at if control else (0, 0)
        self._mind_the_gap((attempt, generation), config.supervisor.tick_s, now)
        place = self._run.attempt(attempt)
        queue = job(attempt)  # first: what a job wrote before its end is then read below
        for directory in (self._run.path, place.path, self._run.metrics):
            nfs.refresh(directory)  # other hosts create the files and directories in them
        self._mind_the_job(queue.state, now)
        self._note_suspension(queue, now)
        members, master, port = self._membership(control)
        claim = self._try(lambda: read_claim(self._run, attempt), None)
        self._beat_s = config.monitor.beat_s
        self._lag_s = self._lag.seconds(config.monitor.beat_s, now)
        self._stall_s = max(_STALL_S, _STALL_BEATS * max(config.monitor.beat_s, config.supervisor.tick_s))
        nodes = self._nodes(place, attempt, now, local=executor_of(config.job).one_machine)
        if executor_of(config.job).scheduler and not queue.state.ended:
            nodes = self._with_slurms_account(place, nodes, set(members), config.monitor.node_silent_s)
        if executor_of(config.job).nodes_join:
            newest = set(current(seen.node for seen in nodes))
            nodes = tuple(seen if seen.node in newest else replace(seen, alive=False) for seen in nodes)
        at = (attempt, generation)
        nobody: tuple[WorkerExit, ...] = ()
        exits = self._try(lambda: read_exits(self._run, attempt, generation), nobody)
        if exits and self._exits_since is None:
            self._exits_since = now
        if config.job.command:
            self._try(lambda: self._saves.refresh(doubted=alerts_only(config)), None)
        # After the heartbeats and exits, and the checks last: what was written before those is then seen too.
        nothing: dict[tuple[int, int], int] = {}
        resumes = self._try(lambda: self._resumes.poll(attempt), nothing)
        resume_step, recorded = self._resumed(config, resumes, at, members, nodes)
        if at not in resumes and self._awaits_record(resume_step, nodes, now, ended=bool(exits)):
            resume_step, recorded = None, True
        job_lines, job_output = self._job_lines(place) if queue.state.ended else ((), ())
        tier, fallback = self._resumes.source(at)
        beats = (seen.beat for seen in nodes if seen.beat and seen.beat.generation == generation)
        workers = (worker for beat in beats for worker in beat.workers if worker.details)
        fetched = "" if tier in {"memory", "peer"} else self._saves.restored_from(at)
        return Observation(
            attempt=attempt,
            generation=generation,
            job=queue,
            control=control,
            claim_job=claim.job_id if claim else "",
            members=members,
            master=master,
            port=port,
            nodes=nodes,
            exits=exits,
            exits_seen_s=None if self._exits_since is None else now - self._exits_since,
            resume_step=resume_step,
            resume_exact=recorded or at in self._foreign.reported,
            resume_sampled=not recorded,
            restored_from=self._resumes.restored_from(at) or fetched,
            resume_tier=tier,
            resume_fallback=fallback,
            checks=self._try(lambda: self._resumes._checked(attempt), ()),  # noqa: SLF001
            flush_idle_s=min(self._flush.idle_s(control, nodes, now), now - self._since),
            flush_results=self._try(lambda: read_flush_results(self._run, *at), {}),
            checkpoint=self._try(lambda: self._checkpoint(config, resumes), None),
            resume=self._try(lambda: self._resume_facts(config, at, nodes, exited=bool(exits)), None),
            requests=tuple(self._try(lambda: read_requests(self._run), [])),
            used=self._try(lambda: highest_used(self._run), 0),
            usual=dict(self._learned()),
            curve=self._try(lambda: self._curves.poll(at, config, workers), None),
            model=self._model.poll(config),
            lag_s=self._lag_s,
            since_outage_s=None if self._outage_ended_at is None else now - self._outage_ended_at,
            watched_s=now - self._since,
            running_s=0.0 if self._running_since is None else now - self._running_since,
            problems=tuple(self._problems),
            logs=self._look_at_logs(place, generation, nodes, now),
            job_lines=job_lines,
            job_output=() if any(seen.beat for seen in nodes) else job_output,
            copies=self._copies(config),
            jumps=self._try(self._saves.loss_jumps, ()),
        )

    def _resumed(
        self,
        config: RunConfig,
        resumes: dict[tuple[int, int], int],
        at: tuple[int, int],
        members: tuple[str, ...],
        nodes: tuple[NodeSeen, ...],
    ) -> tuple[int | None, bool]:
        """As the program recorded it, or else as its first marks show; and whether that is exact."""
        manifests = bool(resumes) and not any(item.framework for item in self._saves.entries)
        if at in resumes or not config.job.command or manifests or self._saves.repeats_finished(at):
            return resumes.get(at), True
        first, facts = self._foreign.resumed(at, members, nodes), self._saves.facts(at)
        given = facts.given.step if facts and facts.given else None
        # The first step that is seen lies after the checkpoint's. Far after it, they count different things.
        if first is not None and given is not None and given <= first <= 2 * given:
            return given, True
        return first, not first

    def _awaits_record(
        self, guess: int | None, nodes: tuple[NodeSeen, ...], now: float, *, ended: bool
    ) -> bool:
        """Whether the hook will record the resume. It does so before the first step, so after one the wait is short."""
        if guess is None or not (facts := self._saves.facts(self._at)) or not is_resumed(facts.framework):
            return False
        beats = (seen.beat for seen in nodes if seen.beat and seen.beat.generation == self._at[1])
        if any(worker.step not in {0, guess} for beat in beats for worker in beat.workers):
            self._stepped_at.setdefault(self._at, now)
        since = self._stepped_at.get(self._at)
        return since is None or (not ended and now - since < _RECORD_S + self._lag_s)

    def _resume_facts(
        self, config: RunConfig, at: tuple[int, int], nodes: tuple[NodeSeen, ...], *, exited: bool
    ) -> ResumeFacts | None:
        findings = (seen.beat.non_finite for seen in nodes if seen.beat)
        found = max(
            (item for item in findings if item and item.doubtful),
            key=lambda item: item.severity,
            default=None,
        )
        finite = exited or found is not None
        facts, settings = self._saves.facts(at, finite=finite, found=found), config.checkpoint
        if facts is None or not settings.foreign_glob:
            return facts
        base = Path(config.job.workdir or self._run.path)
        pattern = CheckpointPattern(settings.foreign_glob, settings.foreign_step, base, self._run.path)
        return replace(facts, unmatched=self._saves.unmatched(pattern))

    def _checkpoint(self, config: RunConfig, resumes: dict[tuple[int, int], int]) -> CheckpointReading | None:
        if config.checkpoint.foreign_glob:
            return self._saves.checkpoint()
        return self._checkpoints.poll(resumes) or self._saves.checkpoint()

    def _copies(self, config: RunConfig) -> dict[Kind, Report]:
        found: dict[Kind, Report] = {}
        for kind in wanted(config):
            report = self._try(lambda kind=kind: read_report(self._run, kind), None)  # type: ignore[misc]
            if report is not None:
                found[kind] = report
        return found

    def close(self) -> None:
        if self._logs is not None:
            self._logs.close()

    def _look_at_logs(
        self, place: AttemptDir, generation: int, nodes: tuple[NodeSeen, ...], now: float
    ) -> tuple[LogLine, ...]:
        """Logs complete the picture: one that cannot be read is no problem of the run (rule 3 is about evidence)."""
        if self._logs is None:
            return ()
        idle = (
            worker.idle_s + seen.silent_s
            if worker.exit_code is None and worker.phase is not Phase.EXIT
            else math.inf
            for seen in nodes
            if seen.beat and seen.beat.generation == generation
            for worker in seen.beat.workers
            if has_signal(worker)
        )
        try:
            return self._logs.poll(place, generation, now, max(idle, default=math.inf) + self._lag_s)
        except OSError:
            return ()

    def _job_lines(self, place: AttemptDir) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Slurm's lines in the job's output, and its last lines. Read once an attempt: it is over."""
        if place.path not in self._job_words:
            nothing: list[str] = []
            found = self._try(lambda: launch_lines(place), nothing) + last_lines(place)
            found = mask_lines([strip_escapes(line) for line in found], masker(os.environ))
            self._job_words = {place.path: (slurms_own(found), last_output(found))}
        return self._job_words[place.path]

    def _with_slurms_account(
        self, place: AttemptDir, nodes: tuple[NodeSeen, ...], members: set[str], limit_s: float
    ) -> tuple[NodeSeen, ...]:
        """Before a silent member is blamed. Many at once are the file system's or the network's failure."""
        silent = {seen.node: seen.beat for seen in nodes if seen.silent_s > limit_s and seen.node in members}
        if not 0 < len(silent) < len(nodes) or len(silent) > _MOST_EXPLAINED:
            return nodes
        said = dict.fromkeys(silent, "")
        with contextlib.suppress(OSError):
            lines = launch_lines(place) + last_lines(place)
            for node, beat in silent.items():
                own = launch_lines(place, beat.task) if beat and beat.task is not None else ()
                said[node] = masker(os.environ)(_out_of_memory(node, lines, own))
        return tuple(
            replace(seen, out_of_memory=said[seen.node]) if seen.node in said else seen for seen in nodes
        )

    def _try(self, read: Callable[[], T], otherwise: T) -> T:
        """What `read` reads, or `otherwise` and a problem."""
        try:
            return read()
        except (OSError, ValueError) as error:
            self._problems.append(str(error))
            return otherwise

    def _mind_the_gap(self, at: tuple[int, int], tick_s: float, now: float) -> None:
        """Eyes that were shut judge nothing: after a pause of ours every clock starts again."""
        paused = self._looked_at is None or now - self._looked_at > max(5.0, 10 * tick_s)
        if paused:
            for pulse in self._pulses.values():
                pulse.moved_at, pulse.seen_to_move = now, False
            self._lag.forget_moves()
        if paused or at != self._at:
            self._since, self._exits_since = now, None
        if paused or at[0] != self._at[0]:
            self._running_since = None
        if at[0] != self._at[0]:
            self._beaten_at = self._outage_ended_at = None
            self._pulses = {key: pulse for key, pulse in self._pulses.items() if key[0] == at[0]}
            self._lag.forget_moves()
        self._awake = not paused and self._at[0] > 0
        self._at, self._looked_at = at, now

    def _mind_the_stall(self, now: float, beaten_s: float) -> None:
        """A beat has moved. When none had for a while, the file system stood still, and with it whoever reads or saves.

        The first beats after that tell of standstills that explain themselves: watching begins again.
        `beaten_s`: the time that this node's beats since the last one that we saw account for.
        """
        if self._beaten_at is not None and now - self._beaten_at > self._stall_s + self._lag_s:
            self._since = now
            if beaten_s < (now - self._beaten_at) / 2:  # otherwise it was only we who did not look
                self._outage_ended_at = now
        self._beaten_at = now

    def _mind_the_job(self, state: JobState, now: float) -> None:
        if state is JobState.RUNNING:
            self._running_since = now if self._running_since is None else self._running_since
        elif state is not JobState.UNKNOWN:
            self._running_since = None

    def _note_suspension(self, job: QueueReading, now: float) -> None:
        """A suspension counts neither as time watched nor, once it is over, as silence of a node."""
        if job.suspended or self._suspended:
            self._since = now
        if self._suspended and job.state is JobState.RUNNING:
            for pulse in self._pulses.values():
                pulse.moved_at = now
            self._lag.forget_moves()
        self._suspended = job.suspended

    def _membership(self, control: Control | None) -> tuple[tuple[str, ...], str, int]:
        if control is None:
            return (), "", 0
        if control.generation > 1 or control.phase is not ControlPhase.PREPARE:
            return control.members, control.master, control.port
        go = self._try(lambda: read_go(self._run, control.attempt, 1), None)
        return (go.members, go.master, go.port) if go else ((), "", 0)

    def _nodes(self, place: AttemptDir, attempt: int, now: float, *, local: bool) -> tuple[NodeSeen, ...]:
        nobody: list[str] = []
        beating = self._try(lambda: nfs.names(place.beats), nobody)
        living = self._try(lambda: nfs.names(place.alive), nobody)
        names = {*beating, *living}
        return tuple(self._node(place, attempt, name, now, local=local) for name in sorted(names))

    def _node(self, place: AttemptDir, attempt: int, name: str, now: float, *, local: bool) -> NodeSeen:
        # Life before the beat: an agent that ended in between has written its last beat by now. The other way round it
        # would look dead without having left. Elsewhere the flock may not reach, so that "free" would say nothing.
        alive = self._try(lambda: lock_is_held(place.alive_of(name)), None) if local else None
        pulse = self._pulses.get((attempt, name))
        path = pulse.path if pulse else place.beat(name)
        beat = self._try(lambda: _usable(self._read(path)), None)
        if pulse is None:  # if we were awake, it has come while we watched
            pulse = _LastHeartbeat(path=path, beat=beat, moved_at=now, seen_to_move=self._awake)
            self._pulses[attempt, name] = pulse
            if beat is not None:
                self._learn(beat)
        if beat is not None and (pulse.beat is None or _moved(pulse.beat, beat)):
            if not (pulse.seen_to_move and pulse.beat and pulse.beat.usual == beat.usual):
                self._learn(beat)
            beaten_s = (beat.sequence - (pulse.beat.sequence if pulse.beat else 0)) * self._beat_s
            self._lag.moved(name, now, beaten_s)
            self._mind_the_stall(now, beaten_s)
            pulse.beat, pulse.moved_at, pulse.seen_to_move = beat, now, True
        silent_s = now - pulse.moved_at
        return NodeSeen(node=name, beat=pulse.beat, silent_s=silent_s, alive=alive, moved=pulse.seen_to_move)

    def _learn(self, beat: Heartbeat) -> None:
        usual = self._learned()
        for phase, seconds in beat.usual.items():
            usual[phase] = max(seconds, usual.get(phase, 0.0))

    def _learned(self) -> dict[str, float]:
        """Phase → usual wait. The first time from every beat that earlier attempts left behind."""
        if self._usual is None:
            self._usual = {}
            for path in self._run.attempts.glob("*/beats/*"):
                beat = self._try(lambda path=path: read_beat(path), None)  # type: ignore[misc]
                if beat is not None:
                    self._learn(beat)
        return self._usual


def _usable(beat: Heartbeat | None) -> Heartbeat | None:
    """The beat. Workers of an agent that clears up or is ready are leftovers of the generation before."""
    leftovers = beat is not None and beat.phase in _BEFORE_WORKERS
    return replace(beat, workers=()) if beat is not None and leftovers else beat


def _moved(old: Heartbeat, new: Heartbeat) -> bool:
    return (old.pid, old.sequence) != (new.pid, new.sequence)


def highest_used(run: RunDir) -> int:
    """The highest attempt whose directory shows that it was handed in or ran, whatever the journal says; 0: none."""
    numbers = sorted((int(name) for name in nfs.names(run.attempts) if name.isdecimal()), reverse=True)
    return next((number for number in numbers if _used(run.attempt(number))), 0)


def _used(place: AttemptDir) -> bool:
    marks = (place.job, place.claim)
    return (
        any(mark.exists() for mark in marks) or bool(nfs.names(place.exits)) or any(place.path.glob("go-g*"))
    )
