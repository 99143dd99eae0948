"""Whatever delays the alerts, no message about a run says what has stopped being true."""

from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ciuic.config.sections.alerts import DingTalk, Feishu, Receiver, Webhook, WeCom
from ciuic.formats.journal import events as ev
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.history import AttemptHistory, History
from ciuic.formats.journal.replay import apply
from ciuic.messages import localize
from ciuic.states import RunState
from ciuic.supervisor.core.alerting import failures
from ciuic.supervisor.core.alerting.outbox import Deliver, addressed, next_delivery, waiting
from ciuic.supervisor.core.messages.labels import label

RECEIVERS = (
    WeCom(language="en", mention=["li"]),
    Feishu(language="en", min_severity="warning", quiet="00:00-06:00", time_zone="UTC"),
    DingTalk(language="en", min_severity="critical"),
    Webhook(language="en", per_minute=1),
)
REASSURANCE = "nothing to do"
# key: severity, text, the state that follows
ALERTS = {
    "failure": ("warning", REASSURANCE, "recovering"),
    "recovered": ("info", REASSURANCE, "running"),
    "saves": ("critical", "training goes on", ""),
    "storage": ("critical", "the disk is full", ""),
    "stopped": ("critical", "it has stopped", "failed"),
    "cancelled": ("warning", "it was cancelled", "cancelled"),
    "completed": ("info", "it has completed", "completed"),
}
RUNS = st.sampled_from(["r-1", "r-2", "r-3"])
STEPS = st.one_of(
    st.tuples(st.sampled_from([*ALERTS, "failure", "cancel", "resume", "mute"]), RUNS),
    st.tuples(st.just("wait"), st.sampled_from([1, 30, 700, 30_000])),
    st.tuples(st.just("send"), st.sampled_from(["taken", "limited", "interrupted"])),
)


class Channels:
    """Only the journals' state is kept, as after a restart of the supervisor."""

    def __init__(self) -> None:
        self.now, self.count = 86_400.0, 0
        self.kinds: dict[str, str] = {}
        self.runs = {name: History(run=name) for name in ("r-1", "r-2", "r-3")}

    def write(self, run: str, body: ev.Body) -> None:
        self.now, self.count = self.now + 0.01, self.count + 1
        event = decode(encode(ev.Event(seq=self.count, time=self.now, epoch=1, body=body)))
        self.runs[run] = apply(self.runs[run], event)

    def step(self, what: str, which) -> None:
        if what == "wait":
            self.now += which
        elif what == "send":
            for receiver in RECEIVERS:
                self.send(receiver, which)
        elif what == "mute":
            self.write(which, ev.AlertsSilenced(by="li", until=self.now + 600))
        elif what == "cancel" or (what == "resume" and self.runs[which].state.final):
            self.write(
                which, ev.StateChanged(state="cancelled" if what == "cancel" else "pending", reason="")
            )
        elif what in ALERTS and not self.runs[which].state.final:
            severity, text, state = ALERTS[what]
            alert = ev.AlertQueued(
                id=str(self.count), key=f"{what}:1", severity=severity, title={"en": what}, text={"en": text}
            )
            self.kinds[alert.id] = what
            self.write(which, replace(alert, receivers=addressed(alert, RECEIVERS)))
            if state:
                self.write(which, ev.StateChanged(state=state, reason=""))

    def send(self, receiver: Receiver, outcome: str) -> None:
        boxes = [waiting(run, history, frozenset({receiver.name})) for run, history in self.runs.items()]
        sent = sorted({at for one in self.runs.values() for name, at in one.sent_at if name == receiver.name})
        found = next_delivery([box for box in boxes if box], sent, receiver, self.now, alone=False)
        if not isinstance(found, Deliver):
            return
        for (run, name), (first, *rest) in found.parts.items():
            self.check(run, found)
            about = {"id": first, "also": tuple(rest), "receiver": name}
            self.write(run, ev.AlertTried(**about))
            if outcome == "limited":
                self.write(run, ev.AlertFailed(**about, errcode=429, reason="", permanent=False))
            elif outcome == "taken":
                self.write(run, ev.AlertDelivered(**about))
                left = (item.alert for item in self.runs[run].outbox.values() if item.receiver == name)
                newest = max((int(one) for one in (first, *rest) if self.kinds[one] != "saves"), default=0)
                assert all(int(item.id) > newest for item in left if item.text["en"] == REASSURANCE)

    def check(self, run: str, found: Deliver) -> None:
        state = self.runs[run].state
        for _, text, announced in ALERTS.values():
            ends = bool(announced) and RunState(announced).final
            assert text not in found.text or (announced == state if ends else not state.final), found.text
        if state.final:
            endings = [text for _, text, announced in ALERTS.values() if announced == state]
            assert any(words in found.text for words in (*endings, localize(label("state", state), "en")))


@settings(derandomize=True, max_examples=80, deadline=None)
@given(st.lists(STEPS, min_size=6, max_size=25))
@example([("failure", "r-1"), ("stopped", "r-1")])
@example([("failure", "r-1"), ("send", "limited"), ("cancel", "r-1")])
@example([("mute", "r-1"), ("failure", "r-1"), ("stopped", "r-1"), ("resume", "r-1")])
def test_every_message_is_true_and_every_alert_is_delivered(steps) -> None:
    channels = Channels()
    for step in steps:
        channels.step(*step)
    for _ in range(40):
        if not any(history.outbox for history in channels.runs.values()):
            return
        channels.step("wait", 30_000)
        channels.step("send", "taken")
    raise AssertionError("alerts are left")


def test_the_end_is_told_in_full_with_the_older_titles_and_the_mention() -> None:
    channels = Channels()
    for what in ("failure", "recovered", "failure", "stopped"):
        channels.step(what, "r-1")
    box = waiting("r-1", channels.runs["r-1"], frozenset({RECEIVERS[0].name}))
    found = next_delivery([box], (), RECEIVERS[0], channels.now)
    assert (found.text, found.mentions) == ("it has stopped\n\n3 more:\n- failure ×2\n- recovered", ("li",))


def test_a_digest_that_waited_shows_the_end() -> None:
    channels, receiver = Channels(), RECEIVERS[0]
    line = {"en": "r-1: training"}
    digest = ev.AlertQueued(id="d", key="digest:2026-01-01", severity="info", title=line, text=line)
    channels.write("r-1", digest)
    channels.step("cancel", "r-1")
    found = next_delivery([waiting("r-1", channels.runs["r-1"], frozenset({""}))], (), receiver, channels.now)
    assert found.text.endswith("- r-1: now: cancelled")


def test_whoever_waits_for_a_recovery_is_told_of_the_end_instead() -> None:
    calm, warned = History(run="r"), History(run="r", open_keys=frozenset({"failure:exception"}))
    assert failures.ended_by_request(calm, RunState.CANCELLED, "by li") is None
    assert len(addressed(failures.ended_by_request(warned, RunState.CANCELLED, "by li"), RECEIVERS)) == 3
    assert [len(addressed(failures.completed(one, 9, 0.0), RECEIVERS)) for one in (calm, warned)] == [2, 3]


def test_a_message_sent_between_an_ending_and_its_state_shows_the_state_that_follows():
    channels = Channels()
    for run in channels.runs:
        alert = ev.AlertQueued(id=run, key="impossible:1", severity="critical", title={}, text={"en": "x"})
        channels.write(run, replace(alert, receivers=addressed(alert, RECEIVERS)))
    boxes = [waiting(run, history, frozenset({RECEIVERS[0].name})) for run, history in channels.runs.items()]
    assert "failed 3 " in next_delivery(boxes, (), RECEIVERS[0], channels.now + 60).text


def test_a_manual_resume_is_not_counted_as_a_recovery():
    attempts = [
        AttemptHistory(number=number, tag="", reason=reason, intended_at=0.0)
        for number, reason in enumerate(["ciuic submit", "resumed by li"], 1)
    ]
    cost = {"step": 1, "detect_s": 0.0, "restart_s": 1.0, "repeated_steps": 0}
    faults = [
        ev.Recovered(attempt=2, generation=number, failed_attempt=number, failed_generation=1, **cost)
        for number in (1, 2)
    ]
    history = History(run="r", attempts=tuple(attempts), faults=tuple(faults))
    assert "with 1 automatic recovery." in failures.completed(history, 9, 0.0).text["en"]


@pytest.mark.parametrize(("now", "said"), [(9060.0, "after 60 s"), (1860.0, "after an unknown time")])
def test_a_clock_that_was_set_back_gives_no_duration(now, said):
    assert said in failures.completed(History(run="r", created_at=9000.0), 9, now).text["en"]
