"""Run names for jobs that have no recipe."""

import re


def run_name(text: str) -> str:
    """The closest valid `run.name` to a job name or a file name."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].rstrip("-") or "run"
