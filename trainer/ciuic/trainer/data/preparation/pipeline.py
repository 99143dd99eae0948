"""Runs a preparation: find the files, encode them in parallel, write the shards, publish the directory."""

import os
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from ciuic.config.sections.data import (
    CONVERSATIONS,
    CONVERSATIONS_VERSION,
    INDEX,
    INDEX_VERSION,
    TOKENIZER,
    data_problem,
)
from ciuic.messages import Message, join
from ciuic.system import files
from ciuic.trainer.data.ingest.discovery import Inventory
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.records import Reader
from ciuic.trainer.data.ingest.streams import Format
from ciuic.trainer.data.preparation import workspace
from ciuic.trainer.data.preparation.encoders import AnyTokenizer, ConversationEncoder, Encoded, Encoder
from ciuic.trainer.data.preparation.plan import Plan, Progress
from ciuic.trainer.data.preparation.published import TEMPLATE, PublishedTokenizer
from ciuic.trainer.data.preparation.settings import Options, Recipe, check_settings
from ciuic.trainer.data.preparation.shards import SplitWriter
from ciuic.trainer.data.preparation.summary import Outcome, describe_note
from ciuic.trainer.data.preparation.vocabulary import own_tokenizer, resolve_tokenizer
from ciuic.trainer.data.preparation.workers import ordered_map
from ciuic.trainer.data.tokenizer import LibraryTokenizer

CHECKPOINT_INTERVAL_S = 2.0
# The tokenizer's word cache never evicts, so a larger one saves merges. A Chinese clause can take 2 kB in it.
_CACHED_WORDS_IN_ALL = 130_000
_CACHED_WORDS_AT_LEAST = 10_000  # the library's default


def run(
    sources: Sequence[Path],
    target: Path,
    recipe: Recipe,
    options: Options,
    progress: Progress = lambda *_: None,
) -> Outcome:
    """Prepare `target`, continue an interrupted preparation, or find it done.

    Raises:
        PrepareError: the input is invalid, or `target` holds something else.
    """
    check_settings(recipe, options)
    recipe, published = resolve_tokenizer(recipe, options)
    reader = Reader(text_field=options.text_field, fields=options.roles, encoding=options.encoding)
    inventory = Inventory(
        sources,
        reader,
        exclude=(target, workspace.partial_folder(target)),
        validation=options.validation_sources,
    )
    if options.validation_sources:
        recipe = replace(recipe, validation_share=0.0)
    encoder = _published_encoder(inventory, published, options)
    plan = Plan(inventory.files, reader, recipe, inventory.held_out)
    fingerprint = _fingerprint(plan.scan(progress), published, options)
    outcome = Outcome(index={}, files=len(plan.files), skipped=inventory.skipped)
    if index := _finished_index(target, fingerprint):
        return replace(outcome, index=index)
    with workspace.workspace(target) as folder:
        state = workspace.restore(folder, fingerprint)
        resumed = state.records
        encoder = encoder or Encoder(own_tokenizer(recipe, plan, folder, progress), options.max_length)
        _store_tokenizer(encoder.tokenizer, folder)
        job = _Job(folder, state, plan, encoder, recipe)
        job.encode(options.workers, progress)
        index = job.index()
        workspace.publish(folder, target, index)
    return replace(outcome, index=index, resumed_records=resumed)


def _published_encoder(
    inventory: Inventory, published: PublishedTokenizer | None, options: Options
) -> Encoder | None:
    """Check that the sources and the tokenizer fit together."""
    if not inventory.files or (options.validation_sources and not inventory.held_out):
        skipped = [
            Message("prepare.skipped_file", path=path, reason=Message(reason.value))
            for path, reason in inventory.skipped.items()
        ]
        empty = (
            Message("prepare.nothing_to_validate") if inventory.files else Message("prepare.nothing_to_train")
        )
        raise PrepareError(join([empty, *skipped[:10]], "lines"))
    if not options.tokenizer and any(
        file.format is Format.MEGATRON for file in (*inventory.files, *inventory.held_out)
    ):
        raise PrepareError(Message("prepare.megatron_tokenizer"))
    if options.fields and not inventory.conversations:
        raise PrepareError(Message("prepare.field_without_records"))
    if not inventory.conversations:
        return Encoder(published, options.max_length) if published else None
    if not published or TEMPLATE not in published.files:
        raise PrepareError(Message("prepare.template_required"))
    return ConversationEncoder(published, options.max_length)


def _fingerprint(of_input: str, published: PublishedTokenizer | None, options: Options) -> str:
    settings = (options.text_field, options.encoding, options.max_length, *options.roles)
    if not published and not any(settings):
        return of_input
    tokenizer = b"\0".join(published.files.values()) if published else b""
    return xxhash.xxh3_128_hexdigest(ascii((of_input, settings)).encode() + tokenizer)


def _finished_index(target: Path, fingerprint: str) -> dict[str, Any] | None:
    index = None if data_problem(target) else files.read_json(target / INDEX)
    if index and index.get("fingerprint") == fingerprint:
        return index
    if target.exists() and (not target.is_dir() or target.is_mount() or any(target.iterdir())):
        raise PrepareError(Message("prepare.target_exists", target=target))
    return None


def _store_tokenizer(tokenizer: AnyTokenizer, folder: Path) -> None:
    if isinstance(tokenizer, PublishedTokenizer):
        for name, content in tokenizer.files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            files.replace_file(folder / name, content)
    elif text := tokenizer.file_content():
        files.replace_file(folder / TOKENIZER, text.encode())


class _Job:
    """Encodes a plan's records into shards. They are synced before each checkpoint of the state."""

    def __init__(
        self, folder: Path, state: workspace.State, plan: Plan, encoder: Encoder, recipe: Recipe
    ) -> None:
        self._folder, self._state, self._plan, self._encoder = folder, state, plan, encoder
        self._share = recipe.validation_share
        self._conversations = isinstance(encoder, ConversationEncoder)
        self._writers = {
            name: SplitWriter(
                folder,
                name,
                split,
                dtype=encoder.dtype,
                limit=recipe.shard_tokens,
                conversations=self._conversations,
            )
            for name, split in state.splits.items()
        }

    def encode(self, workers: int, progress: Progress) -> None:
        progress("prepare.stage_tokenizing", self._state.position.done, self._plan.size)
        workers = workers or len(os.sched_getaffinity(0))
        if isinstance(tokenizer := self._encoder.tokenizer, LibraryTokenizer):
            tokenizer.cache_words(max(_CACHED_WORDS_IN_ALL // workers, _CACHED_WORDS_AT_LEAST))
        saved = time.monotonic()
        with (
            closing(self._plan.batches(self._state.position)) as batches,
            closing(ordered_map(self._encoder, batches, workers)) as results,
        ):
            for encoded in results:
                self._append(encoded)
                if time.monotonic() - saved >= CHECKPOINT_INTERVAL_S:
                    self._sync()
                    workspace.checkpoint(self._folder, self._state)
                    saved = time.monotonic()
                progress("prepare.stage_tokenizing", encoded.end.done, self._plan.size)
        self._sync()

    def _append(self, encoded: Encoded) -> None:
        state, lengths = self._state, np.array(encoded.lengths, np.int64)
        parts = np.fromiter(
            map(self._plan.holds_out, range(state.records, state.records + len(lengths))), float
        )
        if encoded.end.file < self._plan.validation_files:
            parts[:] = 1
        elif self._plan.validation_files and not state.splits["validation"].records:
            raise self._with_notes(Message("prepare.nothing_to_validate"))
        cuts = np.ceil(parts * lengths).astype(np.int64)
        sizes = np.column_stack([cuts, lengths - cuts]).ravel()
        held: Any = np.repeat(np.tile([True, False], len(cuts)), sizes)
        self._writers["train"].append(encoded.tokens[~held], lengths[parts < 1])  # with a cut document
        self._writers["validation"].append(encoded.tokens[held], lengths[parts == 1])
        for note, where in encoded.notes:
            state.notes.setdefault(note.value, {"count": 0, "first": where})["count"] += 1
        for layout, count in encoded.layouts.items():
            state.layouts[layout] = state.layouts.get(layout, 0) + count
        state.position = encoded.end

    def _sync(self) -> None:
        self._state.encodings |= self._plan.reader.encodings
        self._state.unused = sorted({*self._state.unused, *self._plan.reader.unused})
        for writer in self._writers.values():
            writer.sync()

    def _with_notes(self, problem: str) -> PrepareError:
        reasons = (describe_note(name, note) for name, note in self._state.notes.items())
        return PrepareError(join([problem, *reasons], "lines"))

    def index(self) -> dict[str, Any]:
        state = self._state
        if not state.splits["train"].shards:
            raise self._with_notes(Message("prepare.nothing_to_train"))
        if self._share and not state.splits["validation"].shards:
            raise self._with_notes(Message("prepare.too_few_documents"))
        conversations = {"version": CONVERSATIONS_VERSION, "kind": CONVERSATIONS}
        report = {
            "layouts": state.layouts,
            "encodings": state.encodings,
            "unused_fields": state.unused,
            "notes": state.notes,
        }
        return {
            **(conversations if self._conversations else {"version": INDEX_VERSION}),
            "dtype": self._encoder.dtype,
            "tokenizer": self._encoder.description,
            "documents": {name: split.records for name, split in state.splits.items()},
            "splits": {name: writer.index_entry() for name, writer in self._writers.items()},
            "fingerprint": state.fingerprint,
            **{key: value for key, value in report.items() if value},
        }
