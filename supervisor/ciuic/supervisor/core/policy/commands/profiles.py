"""Profiles taken on request or after a slowdown, and their summaries."""

from collections.abc import Mapping, Sequence

from ciuic.formats.journal.events import ProfileKept
from ciuic.formats.protocol.control import OrderKind
from ciuic.formats.protocol.profile import SLOW, RankProfile, Timing
from ciuic.formats.protocol.requests import Request, RequestKind
from ciuic.messages import Message, join, localize
from ciuic.states import ControlPhase
from ciuic.supervisor.core.detect.straggler import open_notice
from ciuic.supervisor.core.messages.events import summary, user
from ciuic.supervisor.core.messages.labels import label
from ciuic.supervisor.core.messages.ranks import some_ranks
from ciuic.supervisor.core.model.actions import Action, Answer, PassOn
from ciuic.supervisor.core.model.capabilities import Capability, can
from ciuic.supervisor.core.model.context import launched, launched_ranks
from ciuic.supervisor.core.policy.case import DecisionInput

MOST_RANKS = 8
MOST_STEPS = 20
_SUSPECTS = 3
_TOLD = 4


def profile_as_asked(case: DecisionInput) -> tuple[Action, ...]:
    """What `ciuic profile` asks for with its answers, what slowness asks for, and control.json up to the journal."""
    asked = [item for item in case.observation.requests if item.kind is RequestKind.PROFILE]
    return (*_again(case), *(action for item in asked for action in _profile(case, item)), *_slow(case))


def kept_for(case: DecisionInput, request: Request) -> Answer | None:
    """The answer when the profile is there."""
    kept = next((item for item in case.history.profiles if item.order == request.id), None)
    if kept is None:
        return None
    missing = Message("event.missing_nodes", nodes=some_ranks(kept.missing)) if kept.missing else ""
    return Answer(
        request=request,
        outcome=join([kept.path, summary(kept.digest), missing], "lines"),
        ok=bool(set(kept.ranks) - set(kept.missing)),
    )


def _profile(case: DecisionInput, request: Request) -> tuple[Action, ...]:
    kept, asked = kept_for(case, request), case.history.profiles_asked.get(request.id)
    if kept is not None:
        return (kept,)
    if asked is not None:
        control = case.observation.control
        if case.failure is None and (control is None or control.at == (asked.attempt, asked.generation)):
            return ()
        outcome = Message("request.profile_interrupted")
        return (Answer(request=request, outcome=outcome, ok=False),)
    refusal = refused(case, request.args)
    if refusal:
        return (Answer(request=request, outcome=refusal, ok=False),)
    steps, ranks = _figures(request.args)
    return (order(case, request.id, Message("request.by", by=user(request.by)), steps, ranks),)


def refused(case: DecisionInput, args: Mapping[str, object]) -> str:
    """Why no profile can be made now as asked, "" when it can."""
    if not can(case.observation, case.config, Capability.PROFILES):
        return Message("request.profile_unsupported")
    if not _trains(case):
        return Message("request.nothing_to_profile")
    try:
        steps, ranks = _figures(args)
    except (TypeError, ValueError):
        return Message("request.profile_integers")
    size = _ranks(case)
    if not 0 <= steps <= MOST_STEPS:
        return Message("request.profile_steps", limit=MOST_STEPS)
    if len(ranks) > MOST_RANKS or any(not 0 <= rank < size for rank in ranks):
        return Message("request.profile_ranks", limit=MOST_RANKS, last=size - 1)
    return ""


def order(
    case: DecisionInput, identity: str, reason: str, steps: int = 0, ranks: tuple[int, ...] = ()
) -> PassOn:
    """Have the next steps profiled; the journal first (`ProfileAsked`), then control.json."""
    control = case.observation.control
    assert control is not None
    return PassOn(
        attempt=control.attempt,
        order=identity,
        kind=OrderKind.PROFILE,
        reason=reason,
        steps=steps,
        ranks=ranks,
    )


def _ranks(case: DecisionInput) -> int:
    """The world size of the running generation, which may have fewer nodes than the job."""
    job = case.config.job
    if job.launch_mode != "rank" or launched(case.observation):
        return launched_ranks(case.observation)
    return (len(case.observation.members) or job.nodes) * job.ranks_per_node


def _figures(args: Mapping[str, object]) -> tuple[int, tuple[int, ...]]:
    steps, ranks = args.get("steps", 0), args.get("ranks", ())
    if not isinstance(steps, int) or not isinstance(ranks, list | tuple):
        raise TypeError
    return steps, tuple(int(rank) for rank in ranks)


def _trains(case: DecisionInput) -> bool:
    control = case.observation.control
    going = control is not None and control.phase in {ControlPhase.GO, ControlPhase.PREPARE}
    return going and case.seen and case.verdict.trains and case.failure is None


def _again(case: DecisionInput) -> tuple[Action, ...]:
    """Orders of this generation that the journal has and control.json has not: we were killed in between."""
    control = case.observation.control
    if control is None or not case.seen:
        return ()
    there = {item.id for item in control.orders} | {item.order for item in case.history.profiles}
    return tuple(
        order(case, item.order, item.reason, item.steps, item.ranks)
        for item in case.history.profiles_asked.values()
        if (item.attempt, item.generation) == control.at and item.order not in there
    )


def _slow(case: DecisionInput) -> tuple[Action, ...]:
    """A short profile of the built-in trainer when it is slow: of the suspects, and of one rank to compare with."""
    notice, wanted = open_notice(case.history.notices), case.config.profile
    able = can(case.observation, case.config, Capability.PROFILES | Capability.FULL_PROGRESS)
    if notice is None or case.history.slow_profiles >= wanted.on_slow or not able:
        return ()
    identity = f"{SLOW}{notice.number}"
    if identity in case.history.profiles_asked or not _trains(case):
        return ()
    suspects = notice.seen.suspects[:_SUSPECTS]
    beside = [rank for rank in range(_ranks(case)) if rank not in suspects][:1]
    ranks = (*suspects, *beside) if suspects else ()
    return (order(case, identity, Message("policy.slow", reason=notice.seen.reason), ranks=ranks),)


def digest(profiles: Sequence[RankProfile]) -> Mapping[str, str]:
    """Language → a line for each of the first ranks: where its time went."""
    return {
        language: "\n".join(sentence(item, language) for item in profiles[:_TOLD])
        for language in ("zh", "en")
    }


def sentence(profile: RankProfile, language: str) -> str:
    """Where one rank's time went, in a line."""
    timing = profile.timing
    if timing is None:
        error = label("profile_error", profile.error)
        return localize(Message("evidence.no_profile", rank=profile.rank, error=error), language)
    largest = sorted(timing.regions, key=lambda region: -region.seconds)[:4]
    shares = (join([label("region", item.name), _share(item.seconds, timing)], "space") for item in largest)
    step_time = [Message("evidence.step_time", seconds=timing.step_s)]
    if profile.overhead is not None and profile.overhead >= 0:  # a negative overhead is noise
        step_time.append(Message("evidence.overhead", share=profile.overhead))
    line = Message(
        "evidence.profile",
        rank=profile.rank,
        step_time=join(step_time, "comma"),
        regions=join(shares, "comma"),
        communication=_share(timing.comm_s, timing),
        exposed=_share(timing.exposed_s, timing),
    )
    return localize(line, language)


def _share(seconds: float, timing: Timing) -> str:
    return f"{seconds / timing.step_s:.0%}" if timing.step_s else "-"


def kept(directory: str, profiles: Sequence[RankProfile]) -> ProfileKept:
    """The event for these summaries of one profile; there is at least one."""
    first = profiles[0]
    there = {item.rank for item in profiles if item.timing is not None}
    return ProfileKept(
        order=first.order,
        attempt=first.attempt,
        generation=first.generation,
        path=directory,
        first_step=first.first_step,
        ranks=first.ranks,
        missing=tuple(rank for rank in first.ranks if rank not in there),
        digest=digest(profiles),
    )
