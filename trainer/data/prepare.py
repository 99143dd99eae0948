"""Sources to token shards: the Python interface of `prepare-data`. Needs no torch.

A prepared directory appears whole or not at all: everything is written aside, synced, and renamed into place. The
same sources and options give the same bytes, and are recognised when they are there already.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from contract import files
from contract.messages import Message
from trainer.data.ingest.discovery import Inventory, source_files, standard_library
from trainer.data.ingest.errors import PrepareError
from trainer.data.ingest.formats import TEXT_SUFFIXES as SUFFIXES
from trainer.data.ingest.records import Reader
from trainer.data.preparation import pipeline
from trainer.data.preparation.plan import Plan, text_fingerprint
from trainer.data.preparation.settings import Options, Recipe
from trainer.data.preparation.splits import held_out_documents
from trainer.data.preparation.vocabulary import recipe_like

__all__ = [
    "SUFFIXES",
    "Document",
    "Options",
    "PrepareError",
    "Recipe",
    "divide",
    "files",
    "fingerprint",
    "prepare",
    "read_documents",
    "recipe_like",
    "source_files",
    "standard_library",
]


@dataclass(frozen=True, kw_only=True)
class Document:
    """One text; `name` decides about order and about being held out."""

    name: str
    text: str


def prepare(
    sources: Sequence[Path], target: Path, recipe: Recipe, options: Options | None = None
) -> dict[str, Any]:
    """Write the shards of these sources to `target`, unless exactly they are there already. Returns the index.

    Raises:
        PrepareError: the input is invalid, or `target` holds something else.
    """
    return pipeline.run(sources, target, recipe, options or Options()).index


def read_documents(sources: Sequence[Path], cap_bytes: int) -> list[Document]:
    """The text documents in order, all in memory, until `cap_bytes` of text are reached (0: no limit)."""
    reader = Reader()
    plan = Plan(Inventory(sources, reader).files, reader, Recipe(cap_bytes=cap_bytes))
    documents = []
    for record, end in plan.records():
        if not isinstance(record.value, str):
            raise PrepareError(
                Message("prepare.not_text", field=record.where, kind=type(record.value).__name__)
            )
        documents.append(Document(name=plan.document_name(end), text=record.value))
    return documents


def divide(documents: Sequence[Document], share: float) -> tuple[list[Document], list[Document]]:
    """(train, validation): whole documents are held out, chosen by a hash of their names."""
    held = held_out_documents(
        [each.name for each in documents], [len(each.text) for each in documents], share
    )
    return (
        [document for number, document in enumerate(documents) if number not in held],
        [document for number, document in enumerate(documents) if number in held],
    )


def fingerprint(documents: Sequence[Document], recipe: Recipe) -> str:
    """What the prepared bytes depend on, as a hash."""
    return text_fingerprint(((document.name, document.text) for document in documents), recipe)
