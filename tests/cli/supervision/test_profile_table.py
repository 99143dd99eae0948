"""`ciuic profile`: the table in both languages, and the JSON."""

import json
from dataclasses import replace

from ciuic.cli.supervision import profile_table
from ciuic.formats.protocol.profile import Operator, RankProfile, Region, Timing
from tests.supervisor.schemas import check


def test_a_profile_as_a_table_and_as_json(root, monkeypatch):
    regions = (Region(name="forward", seconds=1.5, device_s=0.0, peak_bytes=None),)
    operators = (Operator(name="mm", seconds=1.0, calls=2.0),)
    timing = Timing(
        step_s=3.0,
        device="cpu",
        regions=regions,
        covered=1.0,
        comm_s=1.0,
        exposed_s=0.3,
        operators=operators,
        parts=regions,
    )
    where = {"run": "r", "attempt": 1, "generation": 1, "order": "o", "rank": 0, "ranks": (0,)}
    profile = RankProfile(
        **where, first_step=5, steps=2, plain_s=2.0, profiled_s=3.0, stopped_s=0.1, timing=timing
    )
    monkeypatch.setattr(profile_table, "read_profiles", lambda _: [profile])
    output = check("profile", json.dumps(profile_table.facts(root.run("r"), [root.path])))
    assert output["profiles"][0]["ranks"][0]["overhead"] == 0.5
    for lang, region in (("en", "forward"), ("zh", "前向")):
        table = profile_table.table(root.path, lang)
        assert [part for part in (f"  {region}", "5-6", "+50%", "50.0%", "10.0%") if part not in table] == []
    for step in (5, 6):
        ranks = [profile, replace(profile, rank=1, first_step=step)]
        monkeypatch.setattr(profile_table, "read_profiles", lambda _, ranks=ranks: ranks)
        assert ("different steps" in profile_table.table(root.path, "en")) == (step == 6)
