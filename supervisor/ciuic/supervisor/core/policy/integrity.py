"""Alerts about findings of replays and cross-checks, and the stop for a faulty node that cannot be replaced."""

from collections import defaultdict
from collections.abc import Iterator

from ciuic.formats.journal.events import Finding, Judged
from ciuic.formats.protocol.integrity import WRONG, Kind
from ciuic.messages import Message, join
from ciuic.supervisor.core.model.condition import Condition
from ciuic.supervisor.core.model.context import some
from ciuic.supervisor.core.model.replay import blames_node, faulty_nodes
from ciuic.supervisor.core.model.verdict import Stop
from ciuic.supervisor.core.policy.case import DecisionInput
from ciuic.supervisor.core.policy.nodes.placement import awaited, members_in_place

# Kind: severity, and the suffix of the codes of title and advice.
_ALERTS: dict[str, tuple[str, str]] = {
    Kind.TRANSIENT: ("warning", "transient"),
    Kind.MISMATCH_ONCE: ("warning", "transient"),
    Kind.NODE: ("warning", "replaced"),
    Kind.MISMATCH: ("critical", "wrong"),
    Kind.NO_MAJORITY: ("critical", "undecided"),
}


def findings(case: DecisionInput) -> Iterator[Condition]:
    """One for each kind of finding and node in the newest attempt, alerted again each time its count has doubled.

    Wrong results that were trained on stay.
    """
    groups: dict[str, list[Finding]] = defaultdict(list)
    for _, body in case.history.findings:
        if body.attempt == case.history.at[0] or body.result in WRONG:
            groups[f"integrity:{body.attempt}:{body.result}:{','.join(body.nodes[:4])}"].append(body)
    for key, found in groups.items():
        body, count = found[-1], len(found)
        severity, name = _ALERTS.get(body.result, ("info", "limited"))
        advice = "unlocated" if name == "transient" and not body.nodes else name
        place = (
            Message("failure.node", nodes=some(body.nodes, 3)) if body.nodes and severity != "info" else ""
        )
        current = case.has_job and body.attempt == case.history.at[0]
        yield Condition(
            kind="integrity",
            reason=body.reason,
            advice=Message(f"integrity.advice_{advice}", nodes=some(body.nodes), count=count)
            if current
            else "",
            severity=severity,
            lasting=body.result in WRONG,
            key=f"{key}:{1 << count.bit_length() - 1}" if current else "",
            place=f"g{body.generation:04d}",
            title=join([place, Message(f"integrity.title_{name}")], "colon"),
        )


def stop_without_replacement(case: DecisionInput, failure: Judged) -> Stop | None:
    """A new job would get the same node: on one machine, or if Slurm has returned it despite its exclusion."""
    if not blames_node(failure) or members_in_place(case, failure) or awaited(case, failure):
        return None
    if case.local or not faulty_nodes(case.history, failure.attempt - 1).isdisjoint(failure.nodes):
        return Stop.of(Message("integrity.no_replacement", nodes=some(failure.nodes)), failure.reason)
    return None
