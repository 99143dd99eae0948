"""The state of one translation, and the rules for a setting that both the recipe and the JSON have."""

from dataclasses import dataclass, field
from typing import Any

from pydantic import ValidationError

from ciuic.config.recipe.values import coerce
from ciuic.config.run_config import RunConfig
from ciuic.messages import Message
from ciuic.system.errors import located, required


@dataclass
class Translation:
    """The configuration as it is filled in. Problems and warnings are `section.key: sentence`.

    `where` is always one of our settings, `source` the key of the JSON that a value comes from.
    """

    config: RunConfig
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def from_file(self) -> bool:
        """A file has DeepSpeed's defaults for what it omits; [deepspeed.inline] only adds to the recipe."""
        return bool(self.config.deepspeed.config)

    def is_set(self, where: str) -> bool:
        """Whether the recipe or the JSON has given the setting a value."""
        section, key = where.split(".")
        return key in getattr(self.config, section).model_fields_set

    def get(self, where: str) -> Any:
        """The current value."""
        section, key = where.split(".")
        return getattr(getattr(self.config, section), key)

    def put(self, where: str, value: Any) -> None:
        """Set a value that is known to be valid."""
        name, key = where.split(".")
        section = getattr(self.config, name).model_copy(update={key: value})
        self.config = self.config.model_copy(update={name: section})

    def default(self, where: str, value: Any) -> None:
        """Set the value unless there is one."""
        if not self.is_set(where):
            self.put(where, value)

    def give(self, where: str, value: Any, source: str, *, agrees: bool = False) -> None:
        """Set the JSON's value; a different one in the recipe is a problem, unless the caller knows that it `agrees`."""
        if (wanted := self._valid(where, value, source)) is None:
            return
        if not agrees and self.is_set(where) and (ours := self.get(where)) != wanted:
            self.fail(where, Message("deepspeed.conflict", ours=repr(ours), key=source, theirs=repr(wanted)))
        else:
            self.put(where, wanted)

    def refuse(self, source: str, value: Any, reason: str) -> None:
        """Report a value of the JSON that cannot be used."""
        self.fail(f"deepspeed.{source}", Message("config.invalid_value", value=f"{value!r:.80}", why=reason))

    def fail(self, where: str, what: str) -> None:
        """Report a problem."""
        self.problems.append(located(where, what))

    def warn(self, where: str, what: str) -> None:
        """Report something that does not stop the run."""
        self.warnings.append(located(where, what))

    def ignore(self, source: str, reason: str) -> None:
        """Report a key of the JSON that has no effect."""
        self.warn(f"deepspeed.{source}", Message("deepspeed.no_effect", why=reason))

    def _valid(self, where: str, value: Any, source: str) -> Any:
        name, key = where.split(".")
        section = type(getattr(self.config, name))
        try:
            return getattr(section.model_validate(coerce({key: value}, section)), key)
        except ValidationError as error:
            for item in error.errors(include_url=False):
                self.refuse(".".join([source, *map(str, item["loc"][1:])]), item["input"], required(item))
            return None
