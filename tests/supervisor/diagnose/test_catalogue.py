"""Every entry explains its samples and leaves the near misses alone; the gate lets every sample through."""

import time
import tomllib
from collections import Counter
from dataclasses import fields
from importlib import resources
from pathlib import Path

import pytest

from ciuic.supervisor.diagnose.catalogue import FILES, SILENT, Entry, Tier, load
from ciuic.supervisor.diagnose.lines import clean
from ciuic.supervisor.diagnose.lines import parse as parse_line
from ciuic.supervisor.diagnose.live import the_gate

SAMPLES = tomllib.loads((Path(__file__).parent / "samples.toml").read_text(encoding="utf-8"))
CATALOGUE = load()
PATTERNED = [entry for entry in CATALOGUE.entries if entry.patterns]
# test_families.py has the samples of the guesses.
NAMED = [entry for entry in PATTERNED if entry.tier not in {Tier.GUESS, Tier.LAST}]


def _matched(text, frames=""):
    message = parse_line(clean(text.encode())).message if "\n" not in text else text
    match = CATALOGUE.match(message, frames)
    return match.entry.name if match else None


@pytest.mark.parametrize("entry", NAMED, ids=lambda entry: entry.name)
def test_samples(entry):
    samples = SAMPLES[entry.name]
    assert samples["yes"]
    assert samples["no"]
    for text in samples["yes"]:
        assert _matched(text, samples.get("frames", "")) == entry.name, text
    for text in samples["no"]:
        assert _matched(text) != entry.name, text


@pytest.mark.parametrize(
    "entry", [e for e in NAMED if e.tier is not Tier.NOISE], ids=lambda entry: entry.name
)
def test_the_gate_opens(entry):
    gate = the_gate()
    for text in SAMPLES[entry.name]["yes"]:
        assert gate.places(b"\n" + text.split("\n")[0].encode().lower()).next(0) >= 0, text
        assert set(gate.keys_in(text.lower().encode())) & set(entry.keys), text


def test_samples_name_entries_that_exist():
    assert set(SAMPLES) == {entry.name for entry in NAMED}


@pytest.mark.parametrize("entry", CATALOGUE.entries, ids=lambda entry: entry.name)
def test_texts(entry):
    if entry.tier not in SILENT:
        assert len(entry.en) > 20
        assert any("\u4e00" <= letter <= "\u9fff" for letter in entry.zh)
    for key in entry.keys:
        assert key == key.lower()
        assert len(key) > 2 or key == "s3" or not key.isascii(), key


@pytest.mark.parametrize("name", FILES)
def test_entries_have_only_known_keys(name):
    known = {field.name for field in fields(Entry)} - {"cause"} | {"class"}
    path = resources.files("ciuic.supervisor.diagnose") / "catalogue" / f"{name}.toml"
    for raw in tomllib.loads(path.read_text(encoding="utf-8"))["entry"]:
        assert set(raw) <= known, raw["name"]


def test_names_are_unique():
    counts = Counter(entry.name for entry in CATALOGUE.entries)
    assert [name for name, count in counts.items() if count > 1] == []


@pytest.mark.parametrize("entry", PATTERNED, ids=lambda entry: entry.name)
def test_no_pattern_explodes(entry):
    """A window of a line is 6,000 characters; a pattern that backtracks over it takes a hundred times this limit."""
    for filler in (
        "y",
        "a b ",
        "loss nan error ",
        "1",
        "rank ",
        "xid (0:0): ",
        "data ",
        "a.b.",
        "checkpoint ",
        " ",
    ):
        text = filler * (6000 // len(filler))
        before = time.thread_time()
        for pattern in entry.patterns:
            pattern.search(text)
        assert time.thread_time() - before < 0.1, filler
