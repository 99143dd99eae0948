"""Builds the data of a run's report."""

import math

from ciuic.supervisor.report.curves import GrowingCurves
from ciuic.supervisor.report.facts import report_output
from ciuic.supervisor.report.outputs import ReportOutput
from ciuic.supervisor.view.load import Reading
from ciuic.supervisor.view.outputs import rendered
from ciuic.supervisor.view.run_view import RunView


def report_facts(reading: Reading, view: RunView, language: str) -> ReportOutput:
    """The report's data with its messages in `language`.

    Raises:
        OSError: a file of the run cannot be read.
    """
    output = report_output(view, reading.events, GrowingCurves(reading.run).poll(view.history, math.inf))
    return rendered(output, language)
