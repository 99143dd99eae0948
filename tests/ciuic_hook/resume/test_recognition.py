"""The rule that recognizes a training."""

from itertools import combinations, product

import pytest

from ciuic_hook.resume.claiming import SEARCH
from ciuic_hook.resume.recognition import Earlier, Identity, Match, constant
from ciuic_hook.resume.selection import choose
from ciuic_hook.shared.saves.ledger import Kind
from tests.ciuic_hook.resume.test_many_trainings import lines

pytestmark = pytest.mark.quick
PARTS = ("rate", "seed", "data", "sample", "weights", "path", "folder", "source", "setting")
SUBSETS = [set(item) for count in range(len(PARTS) + 1) for item in combinations(PARTS, count)]


def identity(**values):
    it = {name: str(values.get(name, 0)) for name in (*PARTS, "hint")}
    arguments = {"rate": it["rate"], "seed": "~" + it["seed"]}
    data, places = [it["sample"], *[it["data"]] * 31], (it["folder"] + it["path"], it["folder"])
    return Identity(arguments, data, [it["weights"]], [it["hint"]], it["source"], it["setting"], *places)


def test_every_change_of_a_single_training():
    for parts in SUBSETS:
        new, own = identity(**dict.fromkeys(parts, 1)), parts - {"source", "setting", "path"}
        assert bool(Earlier({"a": identity()}, "", "a").match(new).training) == (own <= {"weights"}), parts
        trial = "rate" in parts and not parts & {"source", "setting"}
        changed = (*sorted(parts & {"rate", "seed"}), *["data"] * (parts & {"sample", "data"} == {"sample"}))
        by_user, lost = bool(parts & {"source", "setting"}), ("data",) * ("data" in parts)
        expected = Match("a", changed, lost) if by_user else Match("a", (), changed + lost, by_user=False)
        expected = Match() if trial or own > {"folder"} else expected
        assert Earlier({"a": identity()}, "", "").match(new) == expected, parts


@pytest.mark.parametrize("part", ["rate", "seed", "data", "sample", "weights", "folder", "hint"])
def test_every_kill_of_a_series_that_skips_or_replays(part):
    for killed, skips, *noise in product(range(4), *[(False, True)] * 4):
        noisy = [name for name, on in zip(("weights", "path", "setting"), noise, strict=True) if on]
        known = {str(k): identity(**{**dict.fromkeys(noisy, k + 10), part: k}) for k in range(killed + 1)}
        claimed, ended = set(), set(known) - {str(killed)}
        for k in range(killed if skips else 0, 5):
            new = identity(**{**dict.fromkeys(noisy, k + 20), part: k})
            assert Earlier(known, claimed, ended).match(new).training == (str(k) if k <= killed else "")
            known[str(k)] = new
            claimed.add(str(k))
            ended.add(str(k))


@pytest.mark.parametrize("part", ["rate", "seed", "data", "sample", "folder"])
def test_what_tells_trainings_apart_makes_a_new_one_even_after_a_pause(part):
    known = {"a": identity(), "b": identity(**{part: 1})}
    assert Earlier(known, "", "a").match(identity(setting=1, **{part: 2})) == Match()


def test_a_new_training_takes_no_earlier_ones_place_unasked():
    for parts in SUBSETS:
        new, unasked = identity(**dict.fromkeys(parts, 1)), "setting" not in parts
        assert bool(Earlier({"a": identity()}, "", "").replaced(new)) == (unasked and "folder" not in parts)
        other = parts & {"rate", "seed", "source"} or ("folder" in parts and parts & {"data", "sample"})
        assert bool(Earlier({"a": identity()}, "", "a").replaced(new)) == (unasked and not other), parts
        assert not Earlier({"a": identity(), "b": identity()}, "b", "a").replaced(new)


def test_a_tie_needs_trainings_that_differ_and_no_sign_of_a_replay():
    known, new = {name: identity(weights=name) for name in "abc"}, identity()
    assert Earlier(known, "", "ab").match(new).tied == tuple("abc")
    assert Earlier(known, "a", "ab").match(new)[:4] == Match("b")[:4]
    assert Earlier(known, "", "abc").match(new) == Match()
    assert Earlier(dict.fromkeys("abc", new), "", "ab").match(new)[:4] == Match("a")[:4]


@pytest.mark.parametrize("cause", ["source", "setting"])
def test_a_second_stage_may_be_adjusted(cause):
    known = {"a": identity(), "b": identity(rate=1, data=1, weights=1)}
    new = identity(rate=2, data=1, weights=2, **{cause: 1})
    assert Earlier(known, "a", "a").match(new) == Match("b", ("rate",))


def test_a_random_folder_and_an_unseeded_head_together():
    assert (
        Earlier({"a": identity()}, "", "").match(identity(weights=1, folder=1)._replace(series="b")).training
    )
    assert constant("/runs/Jan01_23-59-00_n1") == constant("/runs/Feb02_00-01-00_n2")
    assert constant("/p/abcdefgh/checkpoints") == constant("/p/x3k9a0zq/checkpoints")
    assert constant("/o/run20250101T120000") == constant("/o/run20250102T130000")
    assert constant("/out/fold1") != constant("/out/fold2")


@pytest.mark.parametrize("part", ["rate", "data", "weights"])
def test_matching_is_linear(part):
    def cost(count):
        known = {f"{k:04}": identity(**{part: k}) for k in range(count)}
        earlier = Earlier(known, set(list(known)[: count // 2]), set(list(known)[::2]))
        return lines(lambda: earlier.match(identity(setting=1, **{part: -1})))

    assert cost(400) < 5 * cost(100)


def test_a_search_that_an_earlier_release_recorded_is_not_taken_for_the_fit(trials):
    trials.begin("fit")
    trials.train("fit", end="killed")
    for _ in range(2):
        trials.restart()
        assert trials.begin(SEARCH, "fit").source is None
        assert trials.train("fit", end="killed")


def test_a_training_knows_what_has_changed(trials):

    for number in (0, 1):
        trials.restart()
        start, new = (
            trials.job.entry(Kind.STARTED, framework="trainer"),
            identity(rate=number, data=number, source=number),
        )
        match = choose(
            trials.job, trials.job.next_ranks(0, 1), start, lambda: None, lambda new=new: new
        ).match
    assert (match.changed, match.lost) == (("rate",), ("data",))
