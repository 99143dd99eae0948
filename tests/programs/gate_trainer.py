"""Installed as `sitecustomize.py`: gives the built-in trainer a gate at each of its progress reports."""

import gate

try:
    from ciuic_progress import ProgressRecord
except ImportError:
    try:
        from ciuic_progress import WorkerPage as ProgressRecord  # releases up to f7408943
    except ImportError:  # release 0.1.0
        from contract.page import WorkerPage as ProgressRecord

plain_mark, plain_enter = ProgressRecord.mark, ProgressRecord.enter


def reach(page):
    now = page.read()
    gate.reach(now.step, "step" if now.phase.word == "data" else now.phase.word)


def mark(self, **progress):
    plain_mark(self, **progress)
    reach(self)


def enter(self, phase):
    plain_enter(self, phase)
    reach(self)


ProgressRecord.mark, ProgressRecord.enter = mark, enter
