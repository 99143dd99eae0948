"""Patches the trainer with faults of rank 1: in generation 1 it falls asleep while it reads its data, in
generation 2 it leaves out one all-reduce that the others take part in.
"""

import os
import time
from itertools import count

import paced  # noqa: F401

from ciuic.trainer.data.batches import Batches
from ciuic.trainer.runtime.distributed import Ranks

STEPS = 9  # of this generation, before its fault
AT_THE_BEGINNING = 4  # numbers in the all-reduce before a step; the one at its end has more
plain_window, plain_sums = Batches.window, Ranks.sums
windows, sums = count(1), count(1)


def generation_and_rank():
    return int(os.environ["CIUIC_GENERATION"]), int(os.environ["RANK"])


def read_samples(self, *arguments):
    if generation_and_rank() == (1, 1) and next(windows) == STEPS:
        time.sleep(3600)
    return plain_window(self, *arguments)


def sums_of_all(self, *numbers):
    at_the_end = generation_and_rank() == (2, 1) and len(numbers) > AT_THE_BEGINNING
    if at_the_end and next(sums) == STEPS:
        return [float(number) for number in numbers]
    return plain_sums(self, *numbers)


Batches.window, Ranks.sums = read_samples, sums_of_all
