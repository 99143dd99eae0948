"""Restarts a custom script's ranks from their parked copies, while its launchers, steps and containers stay alive."""

import contextlib
import os
import signal
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from ciuic.agent.command.ranks.tracker import Rank, dead_launcher
from ciuic.agent.command.ranks.watch import ScriptWatch
from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.slurm.standard_input import input_of
from ciuic.states import ExitCode
from ciuic.system import files
from ciuic.system.process_tree import Process, ancestors, current, descendants, kill, read_table
from ciuic_hook.shared import warm_protocol
from ciuic_hook.shared.process_role import is_launcher, restart_path
from ciuic_hook.shared.record import RankRecord
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry, is_resumed, of_kind

_PATIENCE_S = 30.0  # for the keepers to answer, and for the ranks to exit
_INPUTS = (".sh", ".bash", ".sbatch", ".slurm", ".py", ".yaml", ".yml", ".json", ".toml")


def ranks_of(watch: ScriptWatch) -> list[RankRecord | None]:
    """The records of the ranks that run or have failed."""
    if not watch.launched:
        return [watch.record_of(worker) for worker in watch.commands]
    return [rank.record for rank in _failed_or_running(watch)]


def _failed_or_running(watch: ScriptWatch) -> list[Rank]:
    failed = [rank for rank in watch.tracker.past.values() if rank.worker.exit in watch.exits]
    return [*failed, *watch.tracker.ranks.values()]


def obstacle(
    watch: ScriptWatch, config: RunConfig, entries: list[LedgerEntry], endless: str, *, batch: bool
) -> str:
    """Why the job's processes on this node must all start again; empty if the ranks are enough.

    `endless`: the agent's substitute for standard input.
    """
    ranks = ranks_of(watch)
    records = [record for record in ranks if record is not None and record.keeper]
    if len(records) < len(ranks):
        said = next((record.cold for record in ranks if record is not None and record.cold), None)
        return _message(said) if said else Message("warm.no_copy")
    if of_kind(entries, Kind.FINISHED):  # trainings are recognized by their order in the script
        return Message("warm.later_stage")
    watch.survey.refresh(time.monotonic(), 0.0)
    keepers = [record.keeper for record in records]
    if reason := _obstacle_above(watch, keepers) or _consumed_input(watch, keepers, endless):
        return reason
    table, programs = watch.survey.table, watch.survey.programs
    above = [process.pid for pid in keepers for process in ancestors(table, pid)]
    scripted = (
        batch or config.job.setup or not all(programs[pid].launcher or is_launcher(pid) for pid in above)
    )
    resumed = any(is_resumed(item.framework) for item in of_kind(entries, Kind.STARTED))
    by_hook = resumed and config.checkpoint.resume == "auto"
    return Message("warm.scripted") if records and scripted and not by_hook else ""


def _obstacle_above(watch: ScriptWatch, keepers: list[int]) -> str:
    """What is wrong with the processes that would stay."""
    table, programs = watch.survey.table, watch.survey.programs
    state = watch.state
    exited = any(
        item.stand_in and item.code != ExitCode.NUMERICS for item in watch.exits
    )  # for NaN, it waits
    if state.saving or state.outcome is not None or exited or dead_launcher(_failed_or_running(watch)):
        return Message("warm.launcher_gone")
    if not all(pid in table for pid in (*keepers, *(worker.pid for worker in watch.commands))):
        return Message("warm.launcher_gone")
    inside = {
        process.pid for process in descendants(table, keepers) if process.name not in warm_protocol.HELPERS
    }
    outside = [process for process in table.values() if process.pid not in inside]
    if stopped := next((process for process in outside if process.state in "Tt"), None):
        return Message("warm.stopped", name=stopped.name, pid=stopped.pid)
    edited = (path for process in outside for path in _edited(process, programs[process.pid].arguments))
    return Message("warm.changed", path=path) if (path := next(edited, "")) else ""


def _consumed_input(watch: ScriptWatch, keepers: list[int], endless: str) -> str:
    """A copy would get what the failed rank has left of a pipe. srun and mpirun make one also without any input."""
    for pid in keepers:
        if (source := input_of(pid)).startswith(("pipe:", "socket:")) and source != endless:
            above = [item.pid for item in ancestors(watch.survey.table, pid)]
            maker = next((other for other in above if input_of(other) != source), None)
            by_step = maker is None and {pid, *above}.isdisjoint(worker.pid for worker in watch.commands)
            if not (by_step or (maker and (watch.survey.programs[maker].launcher or is_launcher(maker)))):
                return Message("warm.input")
    return ""


def _edited(process: Process, arguments: Iterable[str]) -> Iterable[str]:
    """The scripts and settings on this command line that were written after the process had started."""
    for word in (word.rpartition("=")[2] for word in arguments if word.endswith(_INPUTS)):
        with contextlib.suppress(OSError, ValueError):
            age = time.time() - Path(f"/proc/{process.pid}/cwd", word).stat().st_mtime
            if 0 <= age < process.age_s - 1:
                yield word


def _message(coded: Mapping[str, object]) -> str:
    arguments = coded["args"]
    assert isinstance(arguments, dict)
    reason = Message(str(coded["code"]), **arguments)
    return Message("warm.origin", reason=reason, where=coded["where"]) if "where" in coded else reason


def order(hook: Path, keepers: Iterable[int], what: str, generation: int = 0) -> None:
    for pid in keepers:
        files.replace_json(
            Path(warm_protocol.order_path(str(hook), pid)), {"do": what, "generation": generation}
        )
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCHLD)


class WarmRestart:
    """One node's part in one warm restart. `cold`: why it has turned out to be impossible."""

    def __init__(self, hook: Path, watch: ScriptWatch, generation: int) -> None:
        records = [record for record in ranks_of(watch) if record is not None]
        self.cold = ""
        self.offer = (len(records), max((record.world_size for record in records), default=0))
        self._hook, self._generation = hook, generation
        self._keepers = [watch.survey.table[record.keeper] for record in records]
        self._deadline = time.monotonic() + _PATIENCE_S
        self._held = False
        order(hook, (keeper.pid for keeper in self._keepers), warm_protocol.HOLD, generation)

    def held(self) -> bool:
        """Whether every template is usable, and the ranks are gone with all that they have started."""
        if not self._held:
            self._held = self._answered() and not self._kill_ranks()
            if not self._held and time.monotonic() > self._deadline:
                self.cold = self.cold or Message("warm.no_answer", seconds=_PATIENCE_S)
        return self._held

    def start(self, node: str, environment: Mapping[str, str]) -> None:
        """`environment`: that of a cold start."""
        variables = "\0".join(
            f"{name}={environment.get(name, '')}" for name in sorted(warm_protocol.CHANGING)
        )
        files.replace_file(Path(restart_path(str(self._hook), node)), os.fsencode(variables))
        order(self._hook, (keeper.pid for keeper in self._keepers), warm_protocol.START, self._generation)

    def _answered(self) -> bool:
        for keeper in self._keepers:
            if (found := current(keeper)) is None or not found.alive:
                self.cold = Message("warm.launcher_gone")
                return False
            reply = files.read_json(Path(warm_protocol.reply_path(str(self._hook), keeper.pid)))
            if reply is None or reply["generation"] != self._generation:
                return False
            if reply["cold"]:
                self.cold = _message(reply["cold"])
                return False
        return True

    def _kill_ranks(self) -> list[Process]:
        """Returns what was still alive."""
        keepers = {keeper.pid for keeper in self._keepers}
        below = descendants(read_table(), keepers) if keepers else []
        theirs = (
            item for item in below if item.parent not in keepers or item.name not in warm_protocol.HELPERS
        )
        return [item for item in theirs if item.alive and kill(item)]
