"""Executes the policy's actions: journals the intent, causes the effect, then journals the outcome.

Each action is idempotent, because the supervisor may be killed between these steps and repeat it.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from threading import Thread
from typing import Any, assert_type

from ciuic.config import RunConfig
from ciuic.config.executors import executor_of
from ciuic.config.receivers import in_effect
from ciuic.formats.checkpoints.interval import faults_before
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.control import Control, Order, OrderKind, read_control, write_control
from ciuic.messages import Message, code_of
from ciuic.messages.compose import because
from ciuic.slurm.location import run_arguments
from ciuic.slurm.scheduler.find import Finding, find_attempt
from ciuic.slurm.scheduler.live_jobs import recorded_job_id
from ciuic.slurm.scheduler.nodes import list_nodes, release_nodes
from ciuic.slurm.scheduler.queue import Job, QueueClient
from ciuic.slurm.scheduler.timeouts import QueryDeadline, unheard
from ciuic.slurm.submission.request import attempt_tag
from ciuic.slurm.submission.submit import SubmitFailed, Submitted, submit_attempt
from ciuic.slurm.submission.withheld import lacking
from ciuic.states import ControlPhase, JobState, RunState, VerdictKind
from ciuic.supervisor.adapters.journal import JournalWriter
from ciuic.supervisor.adapters.queues import job_id_of
from ciuic.supervisor.adapters.readers.rundir import highest_used
from ciuic.supervisor.adapters.requests import answer, reconfigure
from ciuic.supervisor.core.alerting.outbox import to_queue
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.precautions import PARKING, SNAPSHOTS, goes_without
from ciuic.supervisor.core.model.snapshots import distrust, retry_steps
from ciuic.supervisor.core.model.warm import is_warm
from ciuic.supervisor.core.policy.nodes.placement import affordable
from ciuic.supervisor.core.policy.non_finite import nan_after

_KEPT_COMMANDS = 16
_RETRY_S = 10.0  # between two identical requests to the scheduler
_SLURM_TIMEOUT_S = 5.0  # the next iteration asks again
_LOOKUP_INTERVAL_S = 5.0  # for a submission whose outcome is unknown


@dataclass(kw_only=True)
class ActionExecutor:
    """Applies actions to one run's journal, control.json and job. Never submits while another attempt is open.

    `clock` is monotonic; `say` receives log lines.
    """

    journal: JournalWriter
    config: RunConfig
    queue: QueueClient
    clock: Callable[[], float]
    say: Callable[[str], None]
    _done_at: dict[str, float] = field(default_factory=dict)
    _absent: dict[int, float] = field(default_factory=dict)  # attempt → when it was looked for in vain first
    _refused: set[int] = field(default_factory=set)  # attempts whose last submission was rejected
    _waiting: str = ""  # why the last submission was not tried
    _unheard: do.Cancel | None = None  # not yet confirmed by the scheduler

    @property
    def history(self) -> History:
        return self.journal.history

    def execute(self, action: do.Action) -> None:
        """Raises OSError if the action fails; the next iteration decides again."""
        match action:
            case ev.ColdRestart():
                self._start_cold(action)
            case do.Submit():
                self._submit(action)
            case do.Prepare():
                self._prepare(action)
            case ev.GenerationWent():
                self._go(action)
            case do.Cancel():
                self._cancel(action)
            case do.SaveAndLeave() | do.TakeEvidence() | do.Flush() | do.PassOn():
                self._command_agents(action)
            case ev.AttemptEnded() | ev.BoundsSet() | do.SetState() | do.Answer() | do.Tell():
                self._record(action)
            case do.Reconfigure():
                self.config = reconfigure(self.journal, action.request, self.say) or self.config
            case do.DropSpares():
                self._drop_spares(action)
            case _:
                assert_type(action, do.Wait)

    def retry_cancel(self) -> None:
        """Repeat a cancellation that the scheduler has not confirmed."""
        if self._unheard is not None:
            self._cancel(self._unheard)

    def _command_agents(self, action: do.SaveAndLeave | do.TakeEvidence | do.Flush | do.PassOn) -> None:
        current = read_control(self.journal.run)
        if current is None or current.attempt != action.attempt:
            return
        match action:
            case do.SaveAndLeave() if current.phase is not ControlPhase.SAVE:
                self.say(Message("daemon.pausing", attempt=action.attempt, reason=action.reason))
                self._write_control(replace(current, phase=ControlPhase.SAVE))
            case do.TakeEvidence():
                self.say(Message("daemon.dumping", reason=action.reason))
                self._write_control(current, Order(id=action.order, kind=action.kind))
                if action.kind is OrderKind.EVIDENCE:
                    self._release_lost_nodes(action.attempt, current.generation)
            case do.Flush():
                self.say(Message("recovery.flush"))
                self.journal.append(ev.FlushOrdered(attempt=action.attempt))
                self._write_control(current, Order(id=action.order, kind=OrderKind.FLUSH))
            case do.PassOn():
                self._forward(action, current)

    def _record(self, action: ev.AttemptEnded | ev.BoundsSet | do.SetState | do.Answer | do.Tell) -> None:
        match action:
            case ev.AttemptEnded():
                self._close(action)
            case ev.BoundsSet():
                self.say(
                    Message("daemon.skipping", reason=action.reason, windows=str(list(action.skip_windows)))
                    if action.skip_windows != self.history.skip_windows
                    else action.reason
                )
                self.journal.append(action)
            case do.SetState():
                self.say(because(Message("event.state", state=label("state", action.state)), action.reason))
                if code_of(action.reason) == "request.resumed_by":  # that accepts the code as it is now
                    self.journal.run.code.unlink(missing_ok=True)
                self.journal.append(ev.StateChanged(state=action.state, reason=action.reason))
                if action.state is RunState.COMPLETED:  # agents that cannot tell wait for this
                    with suppress(OSError):
                        self.journal.run.attempt(self.history.at[0]).completed.touch()
            case do.Answer():
                answer(self.journal, action, self.say)
            case do.Tell():
                if all(state.alert.id != action.alert.id for state in self.history.outbox.values()):
                    receivers, full = in_effect(self.config.alerts.receivers), self.config.alerts.full_text
                    self.journal.append(to_queue(action.alert, receivers, full_text=full))

    def _submit(self, action: do.Submit) -> None:
        known = self.history.attempt(action.attempt)
        if known is not None and known.submitted_at is not None:
            return
        still = [
            item.number for item in self.history.attempts if item.number != action.attempt and not item.ended
        ]
        if still:  # rule 5: never two at once, whatever was decided
            raise RuntimeError(
                Message("daemon.previous_attempt_open", attempt=action.attempt, previous=still[0])
            )
        if known is not None and not self._confirm_absent(action.attempt):
            return
        if known is None:
            self._check_unrecorded_attempts(action.attempt)
        waiting = self._why_waiting(action.attempt)
        if waiting and waiting == self._waiting:
            return
        exclude = self._limit_exclusions(action.exclude)
        if known is None:
            tag = attempt_tag(self.journal.run.run_id, action.attempt)
            self.journal.append(
                ev.AttemptIntended(attempt=action.attempt, tag=tag, reason=action.reason, exclude=exclude)
            )
        self._write_control(Control(attempt=action.attempt, generation=1, phase=ControlPhase.PREPARE))
        self.say(because(Message("event.submitting", attempt=action.attempt), action.reason))
        self.journal.guard()
        self._refused.discard(action.attempt)
        self._absent.pop(action.attempt, None)
        answer = (
            SubmitFailed(reason=waiting)
            if waiting
            else submit_attempt(self.journal.run, self.config, action.attempt, exclude)
        )
        if isinstance(answer, Submitted):
            self.journal.append(ev.AttemptSubmitted(attempt=action.attempt, job_id=answer.job_id))
            return
        self.say(Message("event.rejected", attempt=action.attempt, reason=answer.reason))
        if answer.doubtful:
            self._confirm_absent(action.attempt)
            known = self.history.attempt(action.attempt)
            if known is not None and known.submitted_at is not None:  # it had got in: adopted
                return
        else:
            self._refused.add(action.attempt)
        self.journal.append(
            ev.SubmitFailed(attempt=action.attempt, reason=answer.reason, permanent=answer.permanent)
        )
        self._waiting = waiting

    def _why_waiting(self, attempt: int) -> str:
        run = self.journal.run
        with suppress(ValueError):  # the submission reports a damaged file
            if what := lacking(run, self.config.job):
                return Message(
                    "run_command.waits_for_variables", attempt=attempt, what=what, run=run_arguments(run)
                )
        return ""

    def _check_unrecorded_attempts(self, number: int) -> None:
        """A journal that was restored or damaged may not know an attempt whose job still runs (rule 5)."""
        run = self.journal.run
        if (used := highest_used(run)) >= number:
            raise RuntimeError(Message("daemon.directory_in_use", attempt=number, used=used))
        forgotten = [item for item in range(1, used + 1) if self.history.attempt(item) is None]
        jobs = [Job(run=run, attempt=item, job_id=recorded_job_id(run, item)) for item in forgotten]
        for job, seen in ((job, self.queue.poll([job])[job.key]) for job in jobs):
            if seen.state.alive or seen.state is JobState.UNKNOWN:
                raise RuntimeError(
                    Message(
                        "daemon.unrecorded_job",
                        attempt=number,
                        other=job.attempt,
                        state=seen.state,
                        reason=seen.reason,
                        job=job.job_id or "?",
                    )
                )
        if forgotten:
            names = ", ".join(str(item) for item in forgotten)
            self.say(Message("daemon.unrecorded_attempts", attempts=names))

    def _limit_exclusions(self, exclude: tuple[str, ...]) -> tuple[str, ...]:
        """The exclusions without nodes that are gone (sbatch would refuse them) and without more than the job can spare."""
        if not exclude:
            return ()
        job = self.config.job
        rows = list_nodes(partition=job.partition, ask=QueryDeadline(_SLURM_TIMEOUT_S))
        if rows is None:  # then sbatch will hardly answer either
            return exclude
        usable = frozenset(name for name, row in rows.items() if row.usable and name not in job.exclude)
        share = self.config.supervisor.exclude_share
        kept = affordable(exclude, usable, frozenset(rows), job.nodes, share)
        if kept != exclude:
            dropped = ", ".join(node for node in exclude if node not in kept)
            self.say(Message("daemon.not_excluded", nodes=dropped, share=share, count=len(rows)))
        return kept

    def _confirm_absent(self, attempt: int) -> bool:
        """Whether no job of this attempt exists. One that does is adopted; in doubt we ask again later."""
        if not self._due(f"find {attempt}", _LOOKUP_INTERVAL_S):
            return False
        found = find_attempt(self.journal.run, attempt, QueryDeadline(_SLURM_TIMEOUT_S))
        if found.finding is Finding.ABSENT:
            if not self._absence_is_certain(attempt):
                return False
            del self._done_at[f"find {attempt}"]
            return True
        if found.finding is Finding.FOUND:
            self.say(Message("daemon.adopted", attempt=attempt, job=found.job_id or "unknown"))
            self.journal.append(ev.AttemptSubmitted(attempt=attempt, job_id=found.job_id, adopted=True))
        else:
            self.say(Message("daemon.submission_unknown", attempt=attempt, reason=found.reason))
        return False

    def _absence_is_certain(self, attempt: int) -> bool:
        """Whether one "not there" is enough. What Slurm was just asked to take may show itself a moment later."""
        if not executor_of(self.config.job).scheduler or attempt in self._refused:
            return True
        return self.clock() - self._absent.setdefault(attempt, self.clock()) >= _LOOKUP_INTERVAL_S

    def _drop_spares(self, action: do.DropSpares) -> None:
        """Slurm refuses this for a job that has started meanwhile, which is as good."""
        job, nodes = job_id_of(self.history, action.attempt), self.config.job.nodes
        self.journal.guard()
        self.say(action.reason)
        ask = QueryDeadline(_SLURM_TIMEOUT_S)
        answer = ask(["scontrol", "update", f"JobId={job}", f"NumNodes={nodes}-{nodes}"])
        if unheard(answer):
            raise OSError(ask.silent)
        if answer and answer.code:
            self.say(Message("limits.spares_kept", job=job, why=" ".join(answer.err.split())))

    def _prepare(self, action: do.Prepare) -> None:
        members = action.members
        known = self.history.generation(action.attempt, action.generation)
        if known and known.intended_at is not None:
            members = known.members  # a prepare is never rewritten with other members
        else:
            self.say(
                Message(
                    "daemon.restarting",
                    generation=action.generation,
                    attempt=action.attempt,
                    reason=action.reason,
                )
            )
            self.journal.append(
                ev.GenerationIntended(
                    attempt=action.attempt,
                    generation=action.generation,
                    members=members,
                    reason=action.reason,
                    reduced=action.reduced,
                    micro_batch=action.micro_batch,
                )
            )
        self._write_control(
            Control(
                attempt=action.attempt,
                generation=action.generation,
                phase=ControlPhase.PREPARE,
                members=members,
            ),
            *([Order(id=action.evidence, kind=OrderKind.EVIDENCE)] if action.evidence else []),
        )
        self._release_lost_nodes(action.attempt, action.generation - 1)

    def _start_cold(self, action: ev.ColdRestart) -> None:
        known = self.history.generation(action.attempt, action.generation)
        if known is None or not known.cold:
            self.journal.append(action)
        if (current := read_control(self.journal.run)) is not None:
            self._write_control(current)

    def _go(self, action: ev.GenerationWent) -> None:
        known = self.history.generation(action.attempt, action.generation)
        if known is None or known.went_at is None:
            self.journal.append(action)
        self._write_control(
            Control(
                attempt=action.attempt,
                generation=action.generation,
                phase=ControlPhase.GO,
                members=action.members,
                master=action.master,
                port=action.port,
            )
        )

    def _forward(self, action: do.PassOn, current: Control) -> None:
        self.say(Message("daemon.forwarding", command=action.kind or "settings", reason=action.reason))
        args: dict[str, Any] = {}
        if action.kind == OrderKind.PROFILE:
            args = {"steps": action.steps, "ranks": list(action.ranks), "generation": current.generation}
            if action.order not in self.history.profiles_asked:
                self.journal.append(
                    ev.ProfileAsked(
                        order=action.order,
                        attempt=current.attempt,
                        generation=current.generation,
                        reason=action.reason,
                        steps=action.steps,
                        ranks=action.ranks,
                    )
                )
        orders = [Order(id=action.order, kind=action.kind, args=args)] if action.order else []
        self._write_control(current, *orders)

    def _release_lost_nodes(self, attempt: int, generation: int) -> None:
        """In the background, remove the nodes that this generation has lost from the job."""
        known = self.history.generation(attempt, generation)
        failure = known.failure if known else None
        if failure is None or not failure.nodes or not executor_of(self.config.job).scheduler:
            return
        if failure.verdict == VerdictKind.NODE_LOST:
            lost = (
                job_id_of(self.history, attempt),
                failure.nodes,
                self.journal.run.attempt(attempt).submission,
            )
            Thread(target=release_nodes, args=lost, daemon=True).start()

    def _cancel(self, action: do.Cancel) -> None:
        attempt = self.history.attempt(action.attempt)
        if attempt is None or attempt.ended:
            self._unheard = None
            return
        if attempt.cancel is None:
            self.journal.append(ev.CancelIntended(attempt=action.attempt, reason=action.reason))
        if not self._due(f"cancel {action.attempt} {action.force}"):
            return
        if action != self._unheard:
            code = "daemon.killing" if action.force else "event.cancelling"
            self.say(because(Message(code, attempt=action.attempt), action.reason))
        self.journal.guard()
        job = Job(run=self.journal.run, attempt=action.attempt, job_id=attempt.job_id)
        heard = self.queue.cancel(job, force=action.force)
        if not heard and action != self._unheard:
            self.say(Message("daemon.cancel_unconfirmed", attempt=action.attempt))
        self._unheard = None if heard else action

    def _close(self, action: ev.AttemptEnded) -> None:
        attempt = self.history.attempt(action.attempt)
        if attempt is not None and attempt.ended is None:
            self.journal.append(action)

    def _write_control(self, control: Control, *orders: Order) -> None:
        """Replace control.json, with the resume bounds of the history and what was set while running."""
        try:
            current = read_control(self.journal.run)
        except ValueError:  # damaged; what we write now is whole again
            current = None
        generation = self.history.generation(*control.at)
        failed_step, suspect_step = retry_steps(self.history, control.at)
        earlier = (item.verdict for item in reversed(self.history.failures))
        faults = faults_before(self.history, control.at)
        wanted = replace(
            control,
            micro_batch=generation.micro_batch if generation else 0,
            min_step=self.history.min_step,
            max_step=self.history.max_step,
            skip_windows=self.history.skip_windows,
            disk_only=bool(distrust(self.history, control.at)),
            after_oom=goes_without(SNAPSHOTS, self.history, control.at),
            no_parking=goes_without(PARKING, self.history, control.at),
            reached_step=next(
                (item.step for item in earlier if (item.attempt, item.generation) < control.at), 0
            ),
            nan_after=nan_after(self.history, self.config, control.at),
            warm=is_warm(self.history, self.config, control.at),
            failed_step=failed_step,
            suspect_step=suspect_step,
            trained_s=round(faults.trained_s),
            faults=faults.count,
            skips=tuple(
                (it["training"], it["step"], it["checksum"], it["per_step"]) for it in self.history.skips
            ),
            hot=dict(self.history.hot),
            orders=_merge_commands(
                current.orders if current and current.attempt == control.attempt else (), orders
            ),
        )
        if current != wanted:
            self.journal.guard()
            write_control(self.journal.run, wanted)

    def _due(self, what: str, after_s: float = _RETRY_S) -> bool:
        now = self.clock()
        last = self._done_at.get(what)
        if last is not None and now - last < after_s:
            return False
        self._done_at[what] = now
        return True


def _merge_commands(orders: tuple[Order, ...], more: tuple[Order, ...]) -> tuple[Order, ...]:
    """The newest commands, each once."""
    return tuple({order.id: order for order in (*orders, *more)}.values())[-_KEPT_COMMANDS:]
