"""The releases whose runs and code are stored in `tests/data`."""

from tests.sources import CHECKOUT

RELEASES = {
    "0.1.0": "7a8e1b5",
    "04f725d": "04f725d",
    "74934fb4": "74934fb4",
    "f7408943": "f7408943",
}  # commits
WITH_HOOK = list(RELEASES)[1:]
LATEST = list(RELEASES)[-1]
RELEASED = CHECKOUT / "tests/data/released"
PACKAGES = ("contract", "slurm", "supervisor", "trainer")
