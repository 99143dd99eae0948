"""Where the checkout keeps the source of the installed packages."""

from pathlib import Path

CHECKOUT = Path(__file__).parents[1]
ROOTS = ("src", "slurm", "supervisor", "trainer")


def source_files(*others):
    """Each Python file by its path in the checkout; also those of the `others` folders."""
    paths = (path for root in (*ROOTS, *others) for path in (CHECKOUT / root).rglob("*.py"))
    return {str(path.relative_to(CHECKOUT)): path for path in paths}
