"""The translation tables of 0.1.0, which recognize English text by its template."""

import re
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache, cached_property, partial
from string import Formatter

from contract.language import spoken
from contract.messages import catalog, code_of, localize

_FIELD = re.compile(r"\{(\w+)\}")
# These bounds keep the work proportional to the length of the text.
_MAX_NESTING = 6
_MAX_CLAUSES = 3
_GROUP: ContextVar[str | None] = ContextVar("group", default=None)


class Book:
    """English templates → Chinese ones, both with `{fields}`. Field values are translated too."""

    def __init__(self, *pages: Mapping[str, str]) -> None:
        self.forms = {english: chinese for page in pages for english, chinese in page.items()}

    @cached_property
    def _templates(self) -> list[tuple[list[str], str]]:
        """The most specific template first."""
        ordered = sorted(self.forms, key=lambda form: len(_FIELD.sub("", form)), reverse=True)
        return [(_FIELD.split(english), self.forms[english]) for english in ordered]

    def chinese(self, text: str) -> str:
        """The text in Chinese; unknown parts are unchanged."""

        @cache
        def translate(depth: int, part: str) -> str:
            if depth > _MAX_NESTING:
                return part
            for template, form in self._templates:
                if (values := _match(template, part)) is not None:
                    translated = {name: translate(depth + 1, value) for name, value in values.items()}
                    # A template without words, such as `{name}: {why}`, also matches foreign text.
                    if translated != values or re.search("[a-z]", "".join(template[::2])):
                        return form.format(**translated)
            return piecewise(part, partial(translate, depth))

        return localize(text, "zh") if code_of(text) else translate(0, text)

    def told(self, text: str, to: str = "") -> str:
        """The text in the language `to`, by default that of the running command."""
        return self.chinese(text) if (to or spoken()) == "zh" else text


def piecewise(text: str, chinese: Callable[[str], str]) -> str:
    """Translate clauses separated by "; ", longest group first. `chinese` may call this function again."""
    clauses = text.split("; ")
    if len(clauses) == 1 or text == _GROUP.get():
        return text
    results, start = [], 0
    while start < len(clauses):
        for size in range(min(_MAX_CLAUSES, len(clauses) - 1), 0, -1):
            group = "; ".join(clauses[start : start + size])
            token = _GROUP.set(group)
            try:
                translated = chinese(group)
            finally:
                _GROUP.reset(token)
            if translated != group:
                break
        results.append(translated)
        start += size
    return text if results == clauses else "；".join(results)


def page(namespace: str) -> dict[str, str]:
    """A catalog namespace as a page of a `Book`."""
    return {
        _bare(entry[key]).replace("{{", "{").replace("}}", "}"): _bare(entry["zh"])
        for entry in catalog(namespace).values()
        for key in ("en", "en_one")
        if key in entry
    }


def book(*namespaces: str) -> Book:
    """A `Book` with the messages of these catalog namespaces."""
    return Book(*map(page, namespaces))


def _bare(template: str) -> str:
    """Without format specifications: a matched value is formatted already."""
    return "".join(
        literal.replace("{", "{{").replace("}", "}}") + (f"{{{name}}}" if name else "")
        for literal, name, _, _ in Formatter().parse(template)
    )


def _match(template: list[str], text: str) -> dict[str, str] | None:
    """The field values, found without backtracking. `template` alternates literals and field names."""
    if not (text.startswith(template[0]) and text.endswith(template[-1])):
        return None
    values: dict[str, str] = {}
    start = len(template[0])
    for index in range(1, len(template), 2):
        name, literal = template[index : index + 2]
        end = len(text) - len(literal) if index == len(template) - 2 else text.find(literal, start + 1)
        if end <= start or values.setdefault(name, text[start:end]) != text[start:end]:
            return None
        start = end + len(literal)
    return values if start == len(text) else None
