"""When a loss counts as lost, a checkpoint as finite, and NaN as recurring."""

import itertools
import math
from dataclasses import replace
from unittest.mock import Mock

import pytest

from ciuic.agent.command.checkpoints.trust import Finiteness, Trust
from ciuic.agent.command.progress.log_lines import LogProgress
from ciuic.agent.command.progress.numbers import numbers_in
from ciuic.agent.command.ranks.numerics import NumericsTracker
from ciuic.agent.command.ranks.output_progress import OutputProgress
from ciuic.formats.journal.events import Noticed
from ciuic.formats.protocol.non_finite import NonFinite
from ciuic.messages import code_of
from ciuic.states import Source
from ciuic.supervisor.core.detect.non_finite import KEY, SINCE
from ciuic.supervisor.core.model.actions import Tell
from ciuic.supervisor.core.model.observation import ResumeFacts
from ciuic.supervisor.core.policy.non_finite import nan_after, stop_for_non_finite
from ciuic.supervisor.view.timeline import story
from ciuic_hook.shared.record import RankRecord
from ciuic_hook.shared.saves.ledger import Kind, LedgerEntry
from tests.ciuic_hook.resume.test_keeper import impatient, kept, save, weights  # noqa: F401
from tests.ciuic_hook.resume.test_policy import config, running, saved, went
from tests.supervisor.core.make import events, failure, history
from tests.supervisor.core.policy.test_decide import act


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("iter 7: loss nan, time 3ms", "7 nan None"),
        ("Step [7/100] Loss: NaN", "7 nan None"),
        ("epoch 1 | train_loss=-inf | gnorm 2.5", "None -inf 2.5"),
        ('{"step": 7, "loss": Infinity}', "7 inf None"),
        ("step=7 loss=tensor(nan, grad_fn=<MeanBackward0>)", "7 nan None"),
        ("第 3 轮 损失：nan", "None nan None"),
        ("\x1b[32mstep: 7 \x1b[32mloss:     nan \x1b[0m", "7 nan None"),
        ("{'loss': '0', 'grad_norm': 'nan'}", "None 0.0 nan"),
        ("step 7: train loss 1.5, val loss nan", "7 1.5 None"),
        ("step 7 kl loss nan, total loss 0.5", "7 0.5 None"),
        ("best loss: inf", None),
        ("eval_loss = nan", None),
        ("aux_loss: nan", None),
        ("loss info: see nanoGPT", None),
        ("loss scale: inf", None),
    ],
)
def test_numbers_in_unknown_formats(line, expected):
    tracker = NumericsTracker()
    OutputProgress("", 0.0, tracker).feed(0, line.encode() + b"\n")
    assert (tracker.finding is not None) == bool(expected and ("nan" in expected or "inf" in expected))
    found = numbers_in(line)
    assert (found and f"{found.step} {found.loss} {found.norm}") == expected


def test_a_logged_nan_does_not_stay_once_the_lines_are_no_longer_read():
    progress = OutputProgress("", 0.0, tracker := NumericsTracker())
    progress.feed(0, b"step 1 loss nan\n")
    tracker.watched = True
    progress.assign([Mock(rank=0, source=Source.FRAMEWORK, reading=Mock(step=2))], 1.0)
    assert not tracker.finding.ongoing


@pytest.mark.parametrize("word", ["nan", "NaN", "-inf", "Infinity"])
def test_a_pattern_for_digits_also_reads(word):
    mark = LogProgress(r"iter (?P<step>\d+): loss (?P<loss>[\d.]+), time").read(
        f"iter 3: loss {word}, time 1"
    )
    assert (mark.step, math.isfinite(mark.loss)) == (3, False)


def tracked(losses, every=1, source="log"):
    tracker = NumericsTracker()
    for index, loss in enumerate(losses, 1):
        tracker.take(index * every, loss, None, float(index), source=source)
    return tracker


@pytest.mark.parametrize(
    ("losses", "every", "running", "finished"),
    [
        ([3, 2, math.nan], 1, False, False),
        ([3, 2, math.nan, math.nan], 1, False, True),
        ([3, 2, *[math.nan] * 101], 1, True, True),
        ([3, 2, *[math.nan] * 100, 1, math.nan], 1, False, False),
        ([3, 2, math.nan, math.nan], 500, False, True),
        ([3, 2, math.nan, math.nan, math.nan], 500, True, True),
    ],
)
def test_a_loss_is_lost_only_if_it_stays_nan(losses, every, running, finished):
    tracker = tracked(losses, every)
    assert [bool(tracker.failure(finished=end)) for end in (False, True)] == [running, finished]


def test_an_unknown_format_that_never_showed_a_number_may_mean_no_value():
    assert not tracked([math.nan] * 200, source="guess").failure(finished=True)


@pytest.mark.parametrize(
    ("text", "lost"),
    [
        ("step 1 loss nan\nstep 2 loss nan\n", True),
        ("epoch 1 loss 2\nepoch 2 loss nan\nepoch 3 loss nan\n", True),
        ("epoch 1 loss 2\nlr=1 loss=nan\nlr=10 loss=nan\n", False),
    ],
)
def test_a_summary_at_the_end_is_no_training(text, lost):
    OutputProgress("", 0.0, tracker := NumericsTracker()).feed(0, text.encode())
    assert bool(tracker.failure(finished=True)) == lost


@pytest.mark.parametrize(("norm", "covered"), [(None, False), (1.0, True)])
def test_a_finite_norm_confirms_the_checkpoint_of_its_own_step(norm, covered):
    (tracker := NumericsTracker()).take(10, 2.0, norm, 1.0, source="log")
    entry = LedgerEntry(kind=Kind.SAVED, attempt=1, generation=1, step=10)
    assert tracker.finiteness([]).covers(entry, 2.0) == covered


@pytest.mark.parametrize(("sharded", "expected"), [(False, 9.0), (True, 1.0)])
def test_one_shard_does_not_vouch_for_another(sharded, expected):
    reports = [{"finite_at": at, "sharded": sharded} for at in (9.0, 1.0)]
    (tracker := NumericsTracker()).take_records([Mock(numerics=item, exit_code=None) for item in reports])
    assert tracker.finiteness([]).finite_at == expected


def test_the_next_training_does_not_vouch_for_one_that_ended_in_nan():
    tracker, trust = tracked([3, 2, math.nan, math.nan]), Trust()
    last = LedgerEntry(kind=Kind.SAVED, attempt=1, generation=1, step=4)
    for step in (1, 2):
        tracker.take(step, 1 / step, None, 4.0 + step, source="log")
    trust.add(last, 5.1, known := tracker.finiteness([]))
    assert (trust.review(known), trust.finite, tracker.finding.abandoned) == (([last], []), None, True)


def alerts_for(found, *bodies):
    observation = running(facts=ResumeFacts())
    nodes = tuple(replace(item, beat=replace(item.beat, non_finite=found)) for item in observation.nodes)
    actions = act(history(*bodies), replace(observation, nodes=nodes), config=config())
    return " ".join(item.alert.text["en"] for item in actions if isinstance(item, Tell))


def test_a_harmless_warning_does_not_hide_a_series_that_follows_it():
    limits = {KEY: "norm", SINCE: 9, "advice": "numerics.fix_warning"}
    first = Noticed(**{**vars(failure(cause="nan", limits=limits)), "verdict": "diverging"})
    series = NonFinite(what="loss", step=46, checked=True)
    assert "step 46" not in alerts_for(series, first)
    assert "trained nothing" in alerts_for(replace(series, count=10), first)


def test_a_crash_right_after_nan_does_not_go_back_silently():
    assert "step 46" in alerts_for(NonFinite(what="loss", step=46, doubtful=True), failure())


def test_another_node_casts_doubt_too():
    assert tracked([3, 2]).finiteness([None, NonFinite(what="loss", doubtful=True)]).doubtful


@pytest.mark.parametrize("order", list(itertools.product(("save", "finite", "nan"), repeat=5)), ids="-".join)
def test_a_checkpoint_is_finite_once_a_finite_loss_follows_and_doubted_while_nan_does(order):
    trust, known, doubts, saves = Trust(), Finiteness(finite_at=0.0), set(), {}
    for at, event in enumerate(order, 1):
        if event == "save":
            saves[at] = LedgerEntry(kind=Kind.SAVED, attempt=1, generation=1, serial=at)
            trust.add(saves[at], at, known)
        else:
            known = Finiteness(finite_at=at) if event == "finite" else replace(known, doubtful=True)
        doubted, cleared = trust.review(known)
        doubts = (doubts | {item.serial for item in doubted}) - {item.serial for item in cleared}
    assert trust.finite is saves.get(max((at for at in saves if at < known.finite_at), default=0))
    assert doubts == {at for at in saves if known.doubtful and at > known.finite_at}


def show(starts, **known):
    starts.keeper.finiteness = (starts.generation, Finiteness(**known))


def test_a_checkpoint_that_proves_nan_only_after_a_new_attempt_is_given_up(make_starts):
    starts = make_starts(foreign_glob="step-*.pt", resume="self")
    starts.restart()
    show(starts, finite_at=0.0, finite_step=11)
    save(starts, "step-10.pt", weights(10)).unlink()
    save(starts, "step-20.pt", weights(20))
    starts.new_attempt()
    assert starts.restart().environment["CIUIC_CHECKPOINT"].endswith("step-20.pt")
    show(starts, doubtful=True)
    for step in range(30, 110, 10):  # more than the run directory has entries for
        save(starts, f"step-{step}.pt", weights(step))
    assert starts.restart().environment["CIUIC_CHECKPOINT"].endswith("step-10.pt")
    assert [path.name for path in starts.work.iterdir()] == ["step-10.pt"]
    assert kept(starts) == [weights(10)]


def test_nan_before_the_first_finite_checkpoint_starts_over(make_starts):
    starts = make_starts(foreign_glob="last.pt", resume_args=["{checkpoint}"])
    starts.restart()
    show(starts, finite_at=0.0, doubtful=True)
    save(starts, "last.pt", weights(10))
    assert starts.restart().arguments == ()
    assert starts.restart().arguments == ()
    assert [path.read_bytes() for path in starts.work.iterdir()] == [weights(10)]


def test_without_a_confirmed_checkpoint_the_oldest_stays(make_starts):
    starts = make_starts(foreign_glob="last.pt", resume="self")
    starts.restart()
    show(starts, finite_at=0.0)
    save(starts, "last.pt", weights(10))
    show(starts, finite_at=0.0, doubtful=True)
    for step in (20, 30):
        save(starts, "last.pt", weights(step))
    starts.keeper.end(completed=True)
    assert kept(starts) == [weights(10)]


def test_a_confirmed_checkpoint_releases_the_one_before(make_starts):
    starts = make_starts(foreign_glob="last.pt", resume="self")
    starts.restart()
    save(starts, "last.pt", weights(10))
    show(starts, finite_at=0.0)
    save(starts, "last.pt", weights(20))
    assert kept(starts) == [weights(10), weights(20)]
    show(starts, finite_at=math.inf)
    starts.until(lambda: len(list(starts.run.path.glob("protected/kept/*/*"))) == 1)
    assert kept(starts) == [weights(20)]


@pytest.mark.parametrize(
    ("steps", "code"),
    [
        ([13], None),
        ([13, 13], "numerics.recurred_at"),
        ([13, "saved", 14], "numerics.recurred_at"),
        ([13, 11], "numerics.recurred_at"),
        ([13, 20], None),
        ([0, 0], "numerics.recurred"),
        ([0, "saved", 0], None),
        ([10, 20, 30, 40, 50], "numerics.too_often"),
        ([10, 20, 30, 40, "saved", 50], None),
    ],
)
def test_a_restart_must_get_further(steps, code):
    bodies = []
    for generation, step in enumerate(steps, 1):
        if step == "saved":
            bodies += [went(generation), saved(10, generation)]
        else:
            bodies += [
                went(generation),
                failure(generation=generation, step=step, limits={KEY: "weights", SINCE: step}),
            ]
    stop = stop_for_non_finite(history(*bodies), bodies[-1], config())
    assert (stop and code_of(stop.en.args["what"])) == code
    after = nan_after(history(*bodies[:-1]), config(), (1, len(steps)))
    assert (after == 0 or 0 < after < steps[-1]) == (code is None and steps != [0, "saved", 0])


def test_the_timeline_does_not_merge_a_step_back_into_a_series_of_checkpoints():
    lines = story(events(*(saved(step, 1) for step in (5, 10, 15, 10))), "en")
    assert len(lines) == 2
    assert "5 to 15" in lines[0]


def test_a_trial_whose_process_is_forgotten_stays_doubtful_until_the_next_one_reports():
    tracker, report = NumericsTracker(), {"what": "weights", "ongoing": True}
    tracker.take_records([RankRecord(1, 1, 0, 0, 1, "", numerics=report, exit_code=0)])
    tracker.take_records([])
    assert tracker.finiteness([]).doubtful
    tracker.take_records([RankRecord(2, 2, 0, 0, 1, "", numerics={"finite_at": 5.0})])
    assert tracker.finiteness([]) == Finiteness(finite_at=5.0, abandoned_at=5.0)
    assert tracker.finding.abandoned


@pytest.mark.parametrize(("finite_at", "fails"), [(1.0, True), (3.0, False)])
@pytest.mark.parametrize("code", [None, 0, 1])
def test_the_last_training_decides_however_the_diverged_ranks_ended(finite_at, fails, code):
    tracker, report = NumericsTracker(), {"what": "weights", "ongoing": True, "found_at": 2.0}
    diverged = [RankRecord(rank, 5, rank, rank, 2, "", numerics=report, exit_code=code) for rank in (0, 1)]
    tracker.take_records([*diverged, RankRecord(2, 4, 0, 0, 1, "", numerics={"finite_at": finite_at})])
    assert not tracker.failure(finished=False)
    assert bool(tracker.failure(finished=True)) == fails
