"""Checks of resumes are journalled once, and each finding reaches one alert."""

from dataclasses import replace
from itertools import permutations

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.journal.checks import ResumeChecked
from ciuic.formats.journal.encoding import decode, encode
from ciuic.formats.journal.replay import fold
from ciuic.supervisor.core.detect.judge import judge
from ciuic.supervisor.core.messages.failures import title
from ciuic.supervisor.core.model import actions as do
from ciuic.supervisor.core.model.observation import CheckpointNote, ResumeFacts
from ciuic.supervisor.core.model.serialization import judgement
from ciuic.supervisor.core.model.snapshots import distrust
from ciuic.supervisor.core.policy.budget import restart_at
from ciuic.supervisor.core.policy.observed_events import new_events, recovered
from ciuic.supervisor.core.policy.rollback import stop_or_go
from ciuic.supervisor.view.timeline import story
from tests.ciuic_hook.resume.test_policy import config, running, went
from tests.supervisor.core.make import BEGUN, NOW, events, exit_of, failure, history
from tests.supervisor.core.policy.test_decide import act

FINDINGS = [{"lost": ("ema",)}, {"changed": ("data",)}, {"repeated_step": 6, "differs": ("batch",)}]


class Resume:
    def __init__(self, *before, start=5):
        self.bodies, self.start = [*before, went(2)], start

    def tick(self, *findings, step=10):
        """The new alerts about the resume."""
        checks = tuple(ResumeChecked(attempt=1, generation=2, step=5, **item) for item in findings)
        seen = replace(running(2, facts=None, resume_step=self.start, step=step), checks=checks)
        self.bodies += [
            decode(encode(item)).body for item in events(*new_events(history(*self.bodies), seen))
        ]
        assert not new_events(history(*self.bodies), seen)
        self.bodies += filter(None, [recovered(history(*self.bodies), seen, NOW)])
        told = [item.alert for item in act(history(*self.bodies), seen) if isinstance(item, do.Tell)]
        self.bodies += told
        return [item for item in told if item.key.startswith(("recovered:", "checked:"))]


@pytest.mark.parametrize(
    ("findings", "en", "zh", "verified"),
    [
        ([{"restored": ("ema",)}], "restored by ciuic: ema", "恢复：ema", True),
        ([{"changed": ("learning rate",)}], "last start: learning rate", "更改：学习率", True),
        ([{"lost": ("optimizer", "{a}")}], "lost: optimizer, {a}", "优化器、{a}", False),
        ([{"unchecked": ("everything",)}], "not checked: no fingerprint", "未检查", False),
        ([{"unchecked": ("weights",)}], "not checked: weights", "未检查：权重", False),
        (FINDINGS[2:], "step 6 differs from its first pass in: batch", "批次", False),
        ([], "not checked: the program", "未检查", False),
    ],
)
def test_the_recovery_alert_and_the_timeline_give_the_result(findings, en, zh, verified):
    resume = Resume(failure())
    assert not resume.tick(*findings, step=5)
    (alert,) = resume.tick(*findings)
    assert not resume.tick(*findings)
    for lang, words, good in (("en", en, "verified"), ("zh", zh, "验证")):
        for text in (alert.text[lang], "\n".join(story(events(*BEGUN, *resume.bodies), lang))):
            assert (text.count(words), good in text) == (1, verified)


def test_a_start_from_step_0_says_nothing():
    (alert,) = Resume(failure(), start=0).tick()
    assert "checked" not in alert.text["en"]


@pytest.mark.parametrize("before", [(), (failure(),)])
def test_each_later_finding_gets_one_alert(before):
    for order in permutations(FINDINGS):
        resume = Resume(*before)
        assert len(resume.tick({})) == len(before)
        told = [alert for item in order * 2 for alert in resume.tick(item)]
        assert len(told) == len({alert.id for alert in told}) == 3
        assert sum("ema" in alert.text["en"] for alert in told) == 1


@pytest.mark.parametrize("end", [failure(generation=2), ev.StateChanged(state="paused", reason="")])
def test_a_finding_does_not_wait_for_a_recovery_that_cannot_come(end):
    resume = Resume(failure())
    assert not resume.tick(FINDINGS[0], step=5)
    resume.bodies.append(end)
    assert len(resume.tick(step=5)) == 1
    resume.bodies.append(ev.StateChanged(state="pending", reason=""))
    assert not resume.tick(step=5)


def ended(past, code, kind, *, disk_only=False):
    facts = ResumeFacts(framework="loop", **{kind: CheckpointNote(path="p", reason="head")})
    seen = replace(running(2, facts=facts, step=0), exits=(exit_of(1, code, step=0),))
    seen = replace(seen, control=replace(seen.control, disk_only=disk_only))
    return judgement(seen, judge(seen, past, config(), NOW))


@pytest.mark.parametrize("warm", [False, True])
def test_a_rejected_snapshot_is_followed_by_a_free_start_from_disk(warm):
    past = history(*[failure()] * config().supervisor.max_failures, replace(went(2), warm=warm))
    found = ended(past, 1, "rejected")
    after = fold(events(found), past)
    assert "snapshot rejected" in title(found)
    assert "(head)" in distrust(after)
    assert after.failures == past.failures
    assert not after.generation(1, 2).failed_warm_start
    assert stop_or_go(after, found, config()) is None
    assert restart_at(after, found, NOW, config().supervisor, NOW) == NOW
    assert stop_or_go(after, ended(past, 1, "rejected", disk_only=True), config())


def test_other_weights_are_no_io_error():
    assert "checkpoint not loaded" in title(ended(history(went(2)), 77, "behind"))
