"""The kinds of program on which a setting has an effect.

A section's scope is its annotation in `RunConfig`; a setting that differs has one of its own.
"""

from dataclasses import dataclass, replace
from enum import StrEnum

from pydantic.fields import FieldInfo


class Program(StrEnum):
    TRAINER = "trainer"
    COMMAND = "command"
    SBATCH = "sbatch"


@dataclass(frozen=True)
class Scope:
    """`values`: only these are limited to `programs`.

    `dropped`: it is not stored for another program, because the supervisor or the agents would act on it.
    """

    programs: tuple[Program, ...]
    values: tuple[str, ...] = ()
    dropped: bool = False

    def only(self, *values: str) -> "Scope":
        return replace(self, values=values)

    def else_dropped(self) -> "Scope":
        return replace(self, dropped=True)


ALL = Scope(tuple(Program))
TRAINER = Scope((Program.TRAINER,))
CUSTOM = Scope((Program.COMMAND, Program.SBATCH))
NOT_SBATCH = Scope((Program.TRAINER, Program.COMMAND))


def declared(field: FieldInfo) -> Scope | None:
    return next((item for item in field.metadata if isinstance(item, Scope)), None)
