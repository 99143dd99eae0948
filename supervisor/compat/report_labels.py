"""`supervisor.report.words` of release 0.1.0, derived from the catalog."""

from contract.messages import catalog, text

TEXTS = {key: (entry["en"], entry["zh"]) for key, entry in catalog("report").items()}


def say(key: str, language: str, **values: object) -> str:
    return text(f"report.{key}", language or "en", **values)
