"""Installed as `sitecustomize.py`: gives the built-in trainer a gate at each of its progress reports."""

import gate
from contract.page import WorkerPage  # the path that every release has

report = WorkerPage.mark


def mark(self, **progress):
    report(self, **progress)
    phase = progress["phase"].word
    gate.reach(progress["step"], "step" if phase == "data" else phase)


WorkerPage.mark = mark
