"""What the manual of the latest release shows is still there. `tests/docs/` runs the examples of the Python API."""

import subprocess
import sys

from tests.stored.releases import CHECKOUT, LATEST, RELEASED


def test_flags_settings_and_metrics_are_kept(tmp_path):
    subprocess.run(
        [sys.executable, "-P", CHECKOUT / "tests/stored/interfaces.py", tmp_path / "now"], check=True
    )
    now = set((tmp_path / "now").read_text().splitlines())
    # Every call that gave a required argument still works when it becomes optional.
    now |= {
        f"{line.partition(' required=')[0]} required=True default=None"
        for line in now
        if " required=" in line
    }
    gone = sorted(set((RELEASED / f"interfaces-{LATEST}.txt").read_text().splitlines()) - now)
    assert not gone, "\n".join(
        ["If users gain, add an upgrade step to the changelog and delete these lines:", *gone]
    )
