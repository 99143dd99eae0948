"""A command that runs once, in the batch step, and starts its own steps: its environment, output and failures."""

import contextlib
import json
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from ciuic.agent.command.progress.log_lines import LogProgress
from ciuic.agent.command.sbatch import shim
from ciuic.agent.command.sbatch.allocation import restore_container_script
from ciuic.agent.command.sbatch.failures import StepFailure, StepFailures, reported_failure
from ciuic.agent.command.sbatch.output import streams
from ciuic.agent.command.sbatch.steps import StepKiller
from ciuic.agent.containment import contained
from ciuic.agent.identity import Identity
from ciuic.agent.workers.output import NodeLog
from ciuic.config import RunConfig
from ciuic.formats import spool
from ciuic.formats.layout import RunDir
from ciuic.messages import Message
from ciuic.slurm.sbatch import job_output
from ciuic.slurm.sbatch.options import values
from ciuic.slurm.sbatch.request import HIDDEN, STDERR, STDOUT
from ciuic.slurm.sbatch.spares import MEMBERS, without_spares
from ciuic.slurm.sbatch.stored import read_script, read_submission
from ciuic.slurm.sbatch.warning_signal import WarningSignal, parse_signal
from ciuic.slurm.scheduler.steps import STEP_NAME
from ciuic.system import files, hostlist
from ciuic.system.masking import mask_lines
from ciuic_hook.shared.record import DIRECTORY_VARIABLE, Source, read_records

_POLL_S = 1.0


class BatchJob:
    """Manages a command in the batch step. On the other hosts, only `poll` and `save_due` do anything."""

    def __init__(
        self, run: RunDir, attempt: int, config: RunConfig, me: Identity, tell: Callable[[str], None]
    ) -> None:
        self._run = run
        self.save_due = False
        self.flooding = False  # whether the output is beyond its limit
        self._place, self._config, self._me, self._tell = run.attempt(attempt), config, me, tell
        submission = read_submission(run) if me.batch else None
        self._script = read_script(run) if submission else " ".join(config.job.command)
        self._warning = parse_signal(values(submission.options).get("signal", "")) if submission else None
        own_files = (STDOUT, STDERR) if submission else (None, None)
        self._streams = streams(*own_files, wanted=spool.requested(run)) if me.batch else None
        self._killer = StepKiller(me.job_id)
        self._failures = StepFailures("")
        self._progress = LogProgress()
        self._lines: list[str] = []
        self._starts = 0
        self._members: Sequence[str] = ()  # of the newest start, in a job with spares
        self._killed = False
        self._records: Path | None = None
        self._records_read = 0
        self.rank_directory = ""
        self._ranks: set[tuple[int, int]] = set()
        self._polled_at = float("-inf")
        self.output_at: float | None = None  # when the command last wrote a byte

    @property
    def descriptors(self) -> tuple[int, int] | None:
        """The command's stdout and stderr."""
        return (self._streams[0].writer, self._streams[1].writer) if self._streams else None

    @property
    def unfinished(self) -> str:
        """Output that has no line end yet, such as the newest drawing of a progress bar."""
        return "\r".join(dict.fromkeys(filter(None, (stream.unfinished for stream in self._streams or ()))))

    def environment(self, base: Mapping[str, str], members: Sequence[str] = ()) -> dict[str, str]:
        """The environment for a new start of the command. `base` must have the hook and its variables already."""
        self._starts += 1
        self._killed = False
        self._failures = StepFailures(self._script)
        self._progress = LogProgress(self._config.monitor.log_pattern)
        self.rank_directory = base.get(DIRECTORY_VARIABLE, "")
        found = _with_hidden(base, os.environ)
        if found.pop(MEMBERS, None):
            found |= without_spares(found, members)
            self._members = found["SLURM_JOB_NODELIST"].split(",")
        if self._starts > 1:
            found["SLURM_OPEN_MODE"] = "a"  # for the files of `srun --output`
        first = found.get("PYTHONPATH", "").partition(":")[0]
        hook = first if self._config.monitor.hook and Path(first, "ciuic_hook").is_dir() else ""
        for name in ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV"):
            if hook and found.get(name):
                found[name] = shim.with_exports(found[name], found, hook)
        with contained("the script's copy"):
            restore_container_script(self._run, self._config)
        try:
            found["PATH"] = self._wrappers(hook) + found.get("PATH", os.defpath)
            if self._streams and (errors := self._streams[1]).path:
                job_output.record(self._place, errors.path, errors.size)
        except OSError as error:
            self._tell(Message("sbatch.no_wrappers", error=error))
        return found

    def poll(self, now: float, *, signalled: bool = False) -> None:
        """Read what is new. `signalled`: some agent has got the signal before the time limit."""
        self.save_due |= signalled
        if now - self._polled_at >= _POLL_S:
            self._polled_at = now
            with contextlib.suppress(OSError):
                if self._me.batch:  # the supervisor reads there what srun says of the other agents
                    os.fsync(sys.stderr.fileno())
            self._find_ranks()
        self._read(now)

    @property
    def files(self) -> tuple[str, ...]:
        """The user's own files that take the output."""
        return tuple(str(stream.path) for stream in dict.fromkeys(self._streams or ()) if stream.path)

    def skipped(self) -> int:
        """The bytes of output that were passed over since the last call."""
        total = 0
        for stream in self._streams or ():
            total, stream.skipped = total + stream.skipped, 0
        return total

    def lines(self) -> list[str]:
        """The output lines since the last call."""
        found, self._lines = self._lines, []
        return found

    def copy_streams(self, log: NodeLog, generation: int) -> None:
        """Pass on what was read to a redirected follower. A script's only output file counts as stdout."""
        for errors, stream in enumerate(dict.fromkeys(self._streams or ())):
            if log.stderr:
                log.unfinished[-1] = stream.unfinished if errors else ""
            stream.paused = bool(log.stdout and log.stdout.full and not errors)
            while stream.reads:
                data, lines = stream.reads.pop(0)
                if log.stderr and errors:
                    for line in mask_lines(lines, log.mask):
                        log.stderr.add_masked(generation, 0, line)
                elif log.stdout:
                    log.stdout.feed(0, data)

    def read_to_end(self, now: float, copy: Callable[[], None]) -> None:
        """The command has ended. `copy` passes on each portion."""
        for stream in dict.fromkeys(self._streams or ()):
            for _ in range(stream.portions_left):
                stream.paused = False
                self._read(now)
                copy()

    def observed(self, now: float, *, launcher: bool, ranks: bool) -> None:
        """`launcher`: a step runs one on this node. `ranks`: some rank runs on any node."""
        self._failures.observed(now, launcher=launcher, ranks=ranks)

    def failure(self, *, ended: bool = False) -> StepFailure | None:
        """A failed step that counts as a crash. `ended`: the command has exited with 0."""
        if ended:
            self._find_ranks()
            self._read(time.monotonic())
        return None if self._killed else self._failures.crash(script_ended=ended)

    def pass_on_warning(self, pid: int) -> bool:
        """Send what the script's own `--signal` asks for, as Slurm would; False if it asks for nothing."""
        match self._warning:
            case None:
                return False
            case WarningSignal(number=number, batch_only=True):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            case WarningSignal(number=number):
                threading.Thread(target=self._killer.signal, args=(number,), daemon=True).start()
        self._tell(Message("sbatch.signal_passed", signal=signal.Signals(number).name))
        return True

    def end_steps(self) -> None:
        """Kill the command's steps on all nodes, once for each start."""
        if self._starts and not self._killed:
            self._killed = True
            self._killer.start()

    def steps_over(self, *, terminated: bool = False) -> bool:
        """The steps of a `terminated` job of our own are left to Slurm, which lists one with a dead node for minutes."""
        return self._killer.over or (terminated and STEP_NAME not in os.environ)

    def _wrappers(self, hook: str) -> str:
        """Write this start's wrappers of Slurm's commands; the entry for PATH."""
        folder = self._place.submission / f"commands-{self._starts}"
        if ":" in str(folder):
            return ""
        folder.mkdir(exist_ok=True)
        # The records hold the steps' arguments, which may be secret: they stay in the node's memory.
        self._records, self._records_read = None, 0
        if self.rank_directory:
            # The hook's folder outlasts a warm restart, as the steps do.
            self._records = Path(hook or self.rank_directory, f"{self._me.node}-steps-{self._starts}")
        if self._members:
            spares = sorted(set(hostlist.expand(os.environ["SLURM_JOB_NODELIST"])) - set(self._members))
            nodes = {"members": self._members, "spares": spares, "overlap": self._killer.blocked}
            files.replace_json(folder / shim._NODES, nodes)  # noqa: SLF001
        wrapped = {"srun": [str(self._records or os.devnull), hook]}
        if self._config.job.script and "Command" in self._script:
            wrapped["scontrol"] = ["(null)", self._config.job.script]
        for name, arguments in wrapped.items():
            command = [sys.executable, "-I", "-S", shim.__file__, str(folder), *arguments, name]
            files.replace_file(folder / name, os.fsencode(f'#!/bin/bash\nexec {shlex.join(command)} "$@"\n'))
            (folder / name).chmod(0o755)
        return f"{folder}:"

    def _read(self, now: float) -> None:
        """A step's lines are written between its two records, so its end is taken after them."""
        ends = self._step_records()
        lines, pending = [], []
        for stream in dict.fromkeys(self._streams or ()):
            new, wrote = stream.read(flooding=self.flooding)
            lines += new
            if wrote:
                self.output_at = now
                pending.append(stream.unfinished)
        ends += self._step_records()
        for line in (*lines, *pending):
            with contained("progress in the output"):
                if (mark := self._progress.read(line)) and mark.step:
                    self._failures.trains()
        for line in lines:
            if failure := reported_failure(line):
                self._failures.reported(failure, now)
        if ends:  # found later, these ranks would excuse the steps that came after them
            self._find_ranks()
        for pid, at, code, interrupted in ends:
            self._failures.ended(pid, at, code, interrupted=interrupted)
        self._lines += lines

    def _step_records(self) -> list[tuple[int, float, int, bool]]:
        """Take the new starts of steps; returns the new ends."""
        if self._records is None:
            return []
        ends = []
        with contextlib.suppress(OSError, ValueError), self._records.open("rb") as file:
            file.seek(self._records_read)
            for line in file.read().split(b"\n")[:-1]:
                self._records_read += len(line) + 1
                item = json.loads(line)
                if "words" in item:
                    self._failures.started(item["pid"], item["at"], item["words"])
                else:
                    ends.append((item["pid"], item["at"], item["code"], item["interrupted"]))
        return ends

    def _find_ranks(self) -> None:
        """A rank that the hook has seen to train shows that earlier failures were not the end."""
        records = read_records(self.rank_directory, self._me.node) if self.rank_directory else []
        ranks = {(item.pid, item.started) for item in records if item.source is not Source.PROCESS}
        if ranks - self._ranks:
            self._ranks |= ranks
            self._failures.excuse_earlier()


def continue_batch_job(job: BatchJob, rank_directory: Path) -> None:
    """The command runs on in a new generation, whose progress the dead ranks' last bar must not seem to be."""
    job.rank_directory = job.rank_directory and str(rank_directory)
    for stream in dict.fromkeys(job._streams or ()):  # noqa: SLF001
        job._lines += stream.read(afresh=True)[0]  # noqa: SLF001


def _with_hidden(base: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """`base` with the job's PYTHON* variables in place of the agent's own."""
    hidden = {name.removeprefix(HIDDEN): value for name, value in base.items() if name.startswith(HIDDEN)}
    found = hidden | {
        name: value
        for name, value in base.items()
        if not name.startswith(HIDDEN) and not (name.startswith("PYTHON") and own.get(name) == value)
    }
    ours = own.get("PYTHONPATH", "").split(":")
    added = [entry for entry in base.get("PYTHONPATH", "").split(":") if entry and entry not in ours]
    if paths := ":".join(filter(None, [*added, hidden.get("PYTHONPATH")])):
        found["PYTHONPATH"] = paths
    return found
