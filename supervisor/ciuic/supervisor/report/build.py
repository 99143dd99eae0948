"""Loads a run and builds the data of its report."""

import math
from functools import partial

from ciuic.formats.layout import RunDir
from ciuic.formats.run_id import supervisor_root
from ciuic.slurm.scheduler.timeouts import QueryDeadline
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.report.curves import GrowingCurves
from ciuic.supervisor.report.facts import report_output
from ciuic.supervisor.report.outputs import ReportOutput
from ciuic.supervisor.view.load import read
from ciuic.supervisor.view.outputs import rendered
from ciuic.supervisor.view.run_view import view_of


def report_facts(
    run: RunDir, now: float, monotonic: float, language: str = "en", slurm: QueryDeadline | None = None
) -> ReportOutput:
    """The report's data with its messages in `language`. Without `slurm`, only files are read.

    Raises:
        OSError: a file of the run cannot be read.
        ConfigError: run.toml cannot be read.
    """
    reading = read(run, now, monotonic, slurm=slurm)
    view = view_of(reading, now, supervised=current_holder(supervisor_root(run)) is not None)
    output = report_output(view, reading.events, GrowingCurves(run).poll(view.history, math.inf))
    return rendered(output, partial(view.translate, lang=language))
