"""The dashboard's texts. Each is sent as [English, Chinese], and the browser picks one."""

from collections.abc import Mapping
from typing import Any

from ciuic.messages import catalog, localize, text
from ciuic.messages.language import LANGUAGES
from ciuic.supervisor.core.messages.labels import labels
from ciuic.supervisor.view.labels import STYLES, UNSAVED
from ciuic.supervisor.view.speed import TITLES

Pair = list[str]


def said(key: str, **values: object) -> Pair:
    """An entry of the dashboard's catalog in both languages."""
    return [text(f"dashboard.{key}", lang, **values) for lang in LANGUAGES]


def catalogue() -> dict[str, Any]:
    """The templates that the browser fills in. Charts share theirs with the report."""
    texts = {key: _templates(entry) for key, entry in {**catalog("report"), **catalog("dashboard")}.items()}
    return {
        "texts": texts | {code: [text(code, lang) for lang in LANGUAGES] for code in TITLES},
        "states": {key: [*_templates(entry), STYLES[key][0]] for key, entry in catalog("state").items()},
        "verdicts": _labels("verdict") | {UNSAVED: [text("view.unsaved", lang) for lang in LANGUAGES]},
        "causes": _labels("cause"),
        "phases": _labels("phase"),
    }


def _templates(entry: Mapping[str, str]) -> Pair:
    return [entry[lang] for lang in LANGUAGES]


def _labels(kind: str) -> dict[str, Pair]:
    return {value: [localize(name, lang) for lang in LANGUAGES] for value, name in labels(kind).items()}
