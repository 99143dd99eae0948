"""Whether the data or a node made the built-in trainer fail, and which replay would tell if that is still open."""

from collections.abc import Sequence
from dataclasses import replace

from ciuic.config import RunConfig
from ciuic.formats.journal.events import Finding, Judged
from ciuic.formats.journal.history import History
from ciuic.formats.protocol.integrity import NOT_THE_DATA, WRONG, Kind, Report
from ciuic.messages import Message, join
from ciuic.states import Cause, ExitCode
from ciuic.supervisor.core.detect.causes import End
from ciuic.supervisor.core.detect.worker_output import sample_window
from ciuic.supervisor.core.model.context import JudgeInput, some
from ciuic.supervisor.core.model.observation import Observation
from ciuic.supervisor.core.model.replay import KEY, Answer, answer_of, faulty_nodes, open_replay
from ciuic.supervisor.core.model.verdict import Verdict

_ONCE_PER_ATTEMPT = frozenset(Kind) - {Kind.TRANSIENT, Kind.MISMATCH_ONCE}


def next_answer(
    before: str, evidence: Kind, *, same_data: bool, moved: bool, spare: bool, located: bool, older: bool
) -> Answer:
    """The answer to NaN that an immediate repetition has not cured.

    `before`: the previous answer, "" at the first failure. `same_data`: it failed on the same samples then.
    `moved`: the nodes on which it began then have been replaced. `spare`: this time's can be.
    `located`: it began on some ranks only. `older`: there is a checkpoint before the one that was resumed.
    """
    if not before or (moved and not same_data):
        # Damaged weights can look like anything else, and only a restart on the same nodes tells them from a bad node.
        return Answer.SPARE if spare and evidence is Kind.FOLLOWS_DATA else Answer.AGAIN
    in_state = evidence is Kind.IN_WEIGHTS or (evidence is Kind.ANY_DATA and not located)
    checkpoint_suspect = in_state and same_data and before == Answer.AGAIN
    if checkpoint_suspect and older:
        return Answer.EARLIER
    if spare and not moved and before != Answer.SPARE:
        return Answer.SPARE
    if evidence in {Kind.IN_WEIGHTS, Kind.ANY_DATA} or (evidence is Kind.FOLLOWS_RANK and not moved):
        return Answer.NODE if located and not (moved or checkpoint_suspect) else Answer.STOP
    return Answer.DATA if same_data else Answer.AGAIN


def with_evidence(inputs: JudgeInput, verdict: Verdict, end: End) -> Verdict:
    """The verdict on a crash, made exact if the trainer has reported what it found out about its results."""
    reports = Report.find_all(end.exception_text) if end.code == ExitCode.NUMERICS else ()
    if not reports:
        return verdict
    report, window = reports[-1], sample_window((end.exception_text,))
    nodes = _nodes(report, inputs.members, inputs.config.job.ranks_per_node)
    if report.kind in WRONG:
        return replace(
            verdict,
            reason=report.describe(some(nodes)),
            cause=Cause.GPU_HARDWARE,
            entry="ciuic-wrong-results",
            suspects=report.ranks,
            nodes=nodes if report.kind is Kind.MISMATCH else (),
            signature="",
            limits={**verdict.limits, KEY: Answer.MISMATCH, "verified": report.verified},
        )
    dropping = inputs.config.numerics.on_nan != "roll-back"
    if window is None or (dropping and report.kind not in NOT_THE_DATA):
        return verdict
    return _after_nan(inputs, verdict, report, nodes, window)


def _after_nan(
    inputs: JudgeInput, verdict: Verdict, report: Report, nodes: tuple[str, ...], window: tuple[int, int]
) -> Verdict:
    samples = {"first_sample": window[0], "end_sample": window[1]}
    last, before = inputs.history.replayed, open_replay(inputs.history)
    if last and (last.attempt, last.generation) == (
        inputs.observation.attempt,
        inputs.observation.generation,
    ):
        return replace(
            verdict, reason=last.reason, suspects=last.suspects, nodes=last.nodes, limits=last.limits
        )
    same_data = before is not None and before.limits["first_sample"] == window[0]
    if before and not same_data and (report.step > before.limits["failed_step"] or _moved(before, nodes)):
        before = None  # a later step, or another node: a new failure
    moved = before is not None and _moved(before, inputs.members)
    saved, resumed = inputs.observation.checkpoint, inputs.observation.resume_step or 0
    older = saved.up_to(resumed - 1) if saved else None
    answer = next_answer(
        answer_of(before) if before else "",
        report.kind,
        same_data=same_data,
        moved=moved,
        spare=0 < len(nodes) <= _spares(inputs),
        located=bool(nodes) and 0 < len(report.ranks) < inputs.expected,
        older=older is not None,
    )
    if last and (answer_of(last), last.step, report.kind) == (Answer.DATA, verdict.step, Kind.FOLLOWS_DATA):
        answer = Answer.DATA  # the next samples, on weights that a replay has just confirmed
    untested = not moved and report.kind is not Kind.FOLLOWS_DATA and len(report.ranks) <= 1
    why = f"{answer}_untested" if answer is Answer.DATA and untested else answer
    what = Message("detect.in_samples", what=report.describe(some(nodes)), **samples)
    recurred = before is not None and answer not in {Answer.AGAIN, answer_of(before)}
    facts = {"evidence": report.kind, "origin": list(nodes), "failed_step": report.step, "recurred": recurred}
    return replace(
        verdict,
        reason=join([what, Message(f"integrity.answer_{why}", nodes=some(nodes))]),
        entry="ciuic-wrong-results" if answer is Answer.NODE else verdict.entry,
        suspects=report.ranks,
        nodes=nodes if answer is Answer.NODE else (),
        signature=f"{Cause.NAN}|{KEY}",
        limits={**verdict.limits, **samples, **facts, KEY: answer}
        | ({"verified": older} if answer is Answer.EARLIER else {}),
    )


def findings(history: History, observation: Observation, config: RunConfig) -> tuple[Finding, ...]:
    """Journal events for what the trainer has found while it went on, and for a replay that has passed."""
    curve = observation.curve
    known = [body for _, body in history.findings]
    old = len(known)
    for attempt, number, text in curve.reports if curve else ():
        at, (report,) = (attempt, number), Report.find_all(text)
        generation = history.generation(*at)
        if generation is None or not generation.members:
            continue
        new = _finding(at, report, _nodes(report, generation.members, config.job.ranks_per_node))
        if not any(_is_same(new, body) for body in known):
            known.append(new)
    return (*known[old:], *_passed(history, observation))


def _is_same(new: Finding, old: Finding) -> bool:
    same_time = new.result in _ONCE_PER_ATTEMPT or (new.generation, new.step) == (old.generation, old.step)
    return same_time and (new.attempt, new.result, new.nodes) == (old.attempt, old.result, old.nodes)


def _passed(history: History, observation: Observation) -> tuple[Finding, ...]:
    failure, curve, saved = open_replay(history), observation.curve, observation.checkpoint
    if failure is None or curve is None:
        return ()
    at, step = (curve.attempt, curve.generation), failure.limits["failed_step"]
    generation = history.generation(*at)
    # A step's weights are checked after its metrics are written: before the next step, and before a save.
    passed = curve.step > step or (curve.step == step and saved is not None and saved.step == step)
    if not passed or generation is None or at <= (failure.attempt, failure.generation):
        return ()
    # What has also failed on another node was in the state, and is no proof against the first one.
    located = failure.limits["evidence"] != Kind.FOLLOWS_DATA
    proven = located and answer_of(failure) == Answer.SPARE and _moved(failure, generation.members)
    report = Report(Kind.NODE if proven else Kind.TRANSIENT, step, failure.suspects)
    return (replace(_finding(at, report, tuple(failure.limits["origin"])), ends_replay=True),)


def _moved(failure: Judged, members: Sequence[str]) -> bool:
    return bool(failure.limits["origin"]) and set(failure.limits["origin"]).isdisjoint(members)


def _spares(inputs: JudgeInput) -> int:
    used = inputs.member_set | faulty_nodes(inputs.history, inputs.observation.attempt)
    return sum(
        seen.node not in used and beat.done_code is None and not beat.gpu_faults and seen.alive is not False
        for seen, beat in inputs.observation.agents
    )


def _nodes(report: Report, members: Sequence[str], per_node: int) -> tuple[str, ...]:
    """The nodes that a report points to. NaN that appears on several at once points to none, unless it was traced."""
    indexes = sorted({rank // per_node for rank in report.ranks})
    nodes = tuple(members[index] for index in indexes if index < len(members))
    if len(members) == 1:
        return tuple(members)
    return nodes if len(nodes) == 1 or report.kind in {Kind.FOLLOWS_RANK, Kind.MISMATCH} else ()


def _finding(at: tuple[int, int], report: Report, nodes: tuple[str, ...]) -> Finding:
    reason = report.describe(some(nodes))
    return Finding(
        attempt=at[0], generation=at[1], step=report.step, result=report.kind, nodes=nodes, reason=reason
    )
