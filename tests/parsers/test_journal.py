"""No damaged journal line crashes the reader or the replay, or takes the other lines with it."""

import json
from pathlib import Path

import pytest

from ciuic.formats.journal.file import JournalReader
from ciuic.formats.journal.replay import fold
from tests.parsers.mutations import bounded_work, damaged, pumped, retyped

JOURNAL = Path(__file__).parents[1] / "data/written-before/0.1.0/journal.jsonl"
LINES = JOURNAL.read_text().splitlines()
FIRST_OF_KIND = {json.loads(line)["kind"]: place for place, line in reversed(list(enumerate(LINES)))}


@pytest.mark.parametrize("count", [15, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", FIRST_OF_KIND)
def test_one_damaged_line_costs_at_most_that_line(tmp_path, kind, count):
    place, path = FIRST_OF_KIND[kind], tmp_path / "journal.jsonl"
    line = LINES[place]
    others = {json.loads(other)["seq"] for other in LINES if other != line}
    values = map(json.dumps, retyped(json.loads(line), count))
    for text in (*values, *damaged(line, count), *pumped(line, count // 15), "[" * 100_000):
        path.write_text("\n".join([*LINES[:place], text, *LINES[place + 1 :], ""]))
        with bounded_work():
            events = JournalReader(path).new()
            fold(events)
        assert {event.seq for event in events} >= others, text[:300]
