"""What the tables of faults do not hold, so that their numbers and those of the live page add up."""

from collections.abc import Mapping
from typing import Any

from supervisor.report.html import Markup, el, join
from supervisor.report.labels import say


def without_row(facts: Mapping[str, Any], language: str) -> Markup:
    """A sentence on steps that were done again although nothing had failed, and one on faults that cost still more."""
    again, rows = facts["metrics"]["rows_done_again_without_fault"], facts["metrics"]["rows_done_again"]
    failures = facts["failures"]
    open_ = failures - sum(fault["failures"] for fault in facts["faults"])
    return join(
        el("p", say("again-without-fault", language, count=f"{again:,}", rows=f"{rows:,}"), class_="dim")
        if again
        else None,
        el("p", say("not-recovered", language, count=open_, faults=failures), class_="dim")
        if open_ > 0
        else None,
    )
