"""The state of one generation of a custom script on one node, and how events change it. Pure."""

from dataclasses import dataclass
from enum import Enum, auto

from ciuic.agent.command.ranks.causes import UNSAVED, WELL
from ciuic.agent.workers.workload import ProgramStatus
from ciuic.states import ExitCode


class ScriptPhase(Enum):
    """Every phase but RUNNING is final. The last three are outcomes, which only a launched command has."""

    RUNNING = auto()
    FAILED = auto()
    FINISHED = auto()
    SAVED = auto()
    UNSAVED = auto()  # a save request is over, and the ranks have not all saved


_OUTCOMES: dict[ScriptPhase, int] = {
    ScriptPhase.FINISHED: ExitCode.FINISHED,
    ScriptPhase.SAVED: ExitCode.SAVED,
    ScriptPhase.UNSAVED: UNSAVED,
}


class Event(Enum):
    """The events without arguments."""

    COMMAND_FAILED = auto()
    NON_FINITE = auto()
    REFUSED = auto()  # several commands on this node each run a launcher
    END_REQUIRED = auto()
    KILLED = auto()
    SAVE_BEGUN = auto()
    LEFT_TO_SCRIPT = auto()
    TAKEN_FROM_SCRIPT = auto()


@dataclass(frozen=True, kw_only=True)
class WorkerExited:
    """A command that is itself a rank has exited."""

    code: int
    ordered: bool = False


@dataclass(frozen=True, kw_only=True)
class RankExited:
    """A rank below a launcher has exited. `deaf`: it could not be asked to save. `expected`: it may fail."""

    code: int
    ordered: bool = False
    deaf: bool = False
    expected: bool = False


@dataclass(frozen=True, kw_only=True)
class Ended:
    """The launched command has ended well, or is to be ended after a save request."""

    code: int


AnyEvent = Event | WorkerExited | RankExited | Ended


@dataclass(frozen=True, kw_only=True)
class ScriptState:
    """The phase, and the progress of a save and of the kill, which can each overlap any phase."""

    phase: ScriptPhase = ScriptPhase.RUNNING
    saving: bool = False  # the agent carries out a save request
    script_saves: bool = False  # the request is left to the batch script
    saved: bool = False  # a rank has saved and exited
    cut_off: bool = False  # a rank was ended before it had saved
    must_end: bool = False  # the processes are to be killed at once
    killed: bool = False  # they are being killed

    @property
    def failed(self) -> bool:
        return self.phase is ScriptPhase.FAILED

    @property
    def outcome(self) -> int | None:
        """The code with which a launched command has ended without a failure."""
        return _OUTCOMES.get(self.phase)

    @property
    def judges_numerics(self) -> bool:
        return self.phase is ScriptPhase.RUNNING and not (self.saving or self.killed)

    @property
    def judges_command(self) -> bool:
        """Whether the launched command's exit still decides the phase."""
        return self.judges_numerics and not self.saved

    def counts(self, rank: RankExited) -> bool:
        """Whether this exit is reported to the supervisor."""
        unsaved = self.saving and (rank.code == UNSAVED or rank.deaf)
        return not (rank.code in WELL or self.script_saves or unsaved or rank.expected)

    def code_after_save(self, *, broken: bool, unlisted_saved: bool) -> int:
        """The outcome once no further rank will save. `unlisted_saved`: a program that is no known rank has saved."""
        return ExitCode.SAVED if (self.saved or unlisted_saved) and not (broken or self.cut_off) else UNSAVED

    def outlook(self, *, ranks: int, commands: int, follows: bool) -> ProgramStatus:
        """Of a launched command, given what is alive. `follows`: no command runs here, and no exit is in doubt."""
        if self.outcome is not None:
            return ProgramStatus(
                codes=(ExitCode.FINISHED if self.phase is ScriptPhase.FINISHED else ExitCode.SAVED,)
            )
        if self.failed:
            return ProgramStatus(alive=ranks + commands, codes=(ExitCode.FAILED,))
        return (
            ProgramStatus(alive=ranks, follows=True)
            if follows and not self.saving
            else ProgramStatus(alive=1)
        )


def transition(state: ScriptState, event: AnyEvent) -> ScriptState:
    """The state after the event."""
    exited = event.code if isinstance(event, RankExited) else None
    return ScriptState(
        phase=_next_phase(state, event) if state.phase is ScriptPhase.RUNNING else state.phase,
        saving=state.saving or event is Event.SAVE_BEGUN,
        script_saves=event is Event.LEFT_TO_SCRIPT
        or (state.script_saves and event is not Event.TAKEN_FROM_SCRIPT),
        saved=state.saved or (exited == ExitCode.SAVED and not state.script_saves),
        cut_off=state.cut_off or (exited == UNSAVED and state.saving),
        must_end=state.must_end or event in {Event.REFUSED, Event.END_REQUIRED},
        killed=state.killed or event is Event.KILLED,
    )


def _next_phase(state: ScriptState, event: AnyEvent) -> ScriptPhase:
    match event:
        case Ended():
            return phase_of(event.code)
        case WorkerExited():
            fails = not event.ordered and event.code not in {*WELL, UNSAVED}
        case RankExited():
            fails = not event.ordered and state.counts(event)
        case Event.COMMAND_FAILED:
            fails = state.judges_command and not state.script_saves
        case Event.NON_FINITE:
            fails = state.judges_numerics
        case _:
            fails = event is Event.REFUSED
    return ScriptPhase.FAILED if fails else ScriptPhase.RUNNING


def phase_of(outcome: int) -> ScriptPhase:
    return next((phase for phase, code in _OUTCOMES.items() if code == outcome), ScriptPhase.UNSAVED)
