"""The data of a run's report, from its files alone."""

import time

from ciuic.cli.supervision.common import view_for
from ciuic.formats.layout import RunDir
from ciuic.supervisor.report.build import report_facts
from ciuic.supervisor.report.outputs import ReportOutput
from ciuic.supervisor.view.load import read


def report_of(run: RunDir, language: str = "en") -> ReportOutput:
    now = time.time()
    reading = read(run, now, time.monotonic(), slurm=None)
    return report_facts(reading, view_for(reading, now), language)
