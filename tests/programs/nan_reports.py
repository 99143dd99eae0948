"""Reports 12 steps, with a loss of NaN from the third on, and exits with 0. It saves nothing."""

import math

import gate

from ciuic_progress import Phase, page_from_environment

progress = page_from_environment()
for step in range(1, 13):
    progress.report(loss=1 / step if step < 3 else math.nan, tokens=0, step=step)
    progress.mark(step=step, phase=Phase.FORWARD)
    gate.reach(step)
