"""The controller's decision in one process, from the figures of all ranks."""

from functools import reduce

from ciuic.trainer.batch.controller import Summary, after_summary, usual_seconds


def after_step(state, figures, wanted):
    summary = reduce(Summary.merge, (Summary.of(rank, its, wanted) for rank, its in enumerate(figures)))
    return after_summary(state, summary, tuple(its.sample_s or 0.0 for its in figures), wanted, usual_seconds)
