"""What every section of the configuration has in common."""

from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict


class Section(BaseModel):
    """One table of run.toml: frozen, no unknown keys, no null (TOML has none: 0 or "" means "not set")."""

    model_config: ClassVar[ConfigDict] = ConfigDict(
        frozen=True,
        extra="forbid",
        strict=True,
        use_attribute_docstrings=True,
        allow_inf_nan=False,
        protected_namespaces=(),  # pydantic before 2.10 warns about `model_change`
    )

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """A pickle of an earlier release lacks the settings that were added since."""
        super().__setstate__(state)
        for name, field in type(self).model_fields.items():
            if name not in vars(self):
                vars(self)[name] = field.get_default(call_default_factory=True)

    def contradictions(self) -> list[str]:
        """Problems inside this section that no single key shows; each `key: sentence`."""
        return []
