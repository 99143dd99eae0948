"""What is written from the code is current."""

import re
from pathlib import Path

import pytest

from ciuic.config import RunConfig
from tests.stored.interfaces import settings
from tools.reference import EVERYDAY, documents

DOCS = Path(__file__).resolve().parents[1] / "docs"
MADE = documents()


@pytest.mark.parametrize("place", MADE)
def test_what_is_made_from_the_code_is_current(place: str) -> None:
    assert (DOCS / place).read_text() == MADE[place], f"docs/{place} is stale: make reference"


def listed(part: str) -> list[str]:
    tables = re.findall(r"\n### \[(\S+)\]\n(.*?)(?=\n### |\Z)", part, re.DOTALL)
    return [f"{name}.{key}" for name, table in tables for key in re.findall(r"\n\| `(\w+)` \|", table)]


def test_the_everyday_settings_come_first_and_every_setting_is_listed_once() -> None:
    everyday, advanced = map(listed, MADE["reference.md"].split("\n## Advanced settings\n"))
    assert set(everyday) == {f"{name}.{key}" for name, keys in EVERYDAY.items() for key in keys}
    assert 50 <= len(everyday) <= 70
    assert "job.nodes" in everyday
    assert "supervisor.storm_window_s" in advanced
    names = [line.split()[1] for line in settings(RunConfig) if line.startswith("setting ")]
    tables = {name.partition("[]")[0] for name in names if "[]" in name}
    assert sorted(name.replace(".NAME", "") for name in everyday + advanced) == sorted(
        name.replace("[]", "") for name in names if name not in tables
    )
