"""The one rule for the newest snapshot: it is never dropped unwritten. Pure.

The agents and the supervisor each work out the `Ending` that they know of, and both ask `fate`. Neither asks whether
the program has saved: the snapshot servers compare the snapshot with the disk, and write nothing that is not newer.
"""

from enum import Enum, auto


class Ending(Enum):
    """What is about to happen to a job's snapshots."""

    NONE = auto()  # the job goes on, and can restart from them
    FINISHED = auto()  # the training is complete
    CANCELLED = auto()  # by a person or by Slurm, and nothing may delay that
    INTERRUPTED = auto()  # a stop, a pause, a time limit, a new job, or a restart that will not use them


class SnapshotDisposition(Enum):
    """What becomes of the newest snapshot."""

    KEEP = auto()
    WRITE = auto()  # before the ending takes effect
    DISCARD = auto()  # work is lost, which the user must be told
    OBSOLETE = auto()  # it holds nothing of value


def fate(ending: Ending, *, unsaved: bool = True, corrupt: bool = False) -> SnapshotDisposition:
    """`unsaved`: it may be newer than every checkpoint. `corrupt`: there is evidence that its state is wrong.

    A failure after a resume is no such evidence: it is a reason to try another state, but not to lose this one.
    """
    if ending is Ending.NONE:
        return SnapshotDisposition.KEEP
    if ending is Ending.FINISHED or corrupt or not unsaved:
        return SnapshotDisposition.OBSOLETE
    return SnapshotDisposition.DISCARD if ending is Ending.CANCELLED else SnapshotDisposition.WRITE
