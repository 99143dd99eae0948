"""What is released names what it builds on."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_every_package_that_is_asked_for_is_in_the_notices() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    asked = [
        *project["dependencies"],
        *(name for extra in project["optional-dependencies"].values() for name in extra),
    ]
    names = [found[0] for line in asked if (found := re.match(r"[\w.-]+", line))]
    notices = (ROOT / "THIRD-PARTY.md").read_text()
    assert not [name for name in names if f"| {name} |" not in notices]
