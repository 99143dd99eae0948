from pathlib import Path

from packaging.requirements import Requirement

CONSTRAINTS = Path(__file__).parents[2] / "constraints.txt"


def pinned(constraints=CONSTRAINTS):
    """The version of each package that `constraints` pins for this Python."""
    found = [Requirement(line) for line in constraints.read_text().splitlines() if "==" in line]
    return {
        each.name: str(each.specifier).removeprefix("==")
        for each in found
        if each.marker is None or each.marker.evaluate()
    }
