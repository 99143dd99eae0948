"""Settings of a preparation."""

import codecs
from dataclasses import dataclass
from pathlib import Path

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError
from ciuic.trainer.data.ingest.layouts import FIELD_ROLES


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """What decides about the content of a prepared directory.

    `vocab_size` 0 keeps bytes; else a BPE of that size is trained. `validation_share` of the text or of the
    records is held out. `shard_tokens` is the most that one file holds. `cap_bytes` 0 takes everything.
    `tokenizer` is the content of a tokenizer.json to use instead of training one.
    """

    vocab_size: int = 1024
    validation_share: float = 0.0
    shard_tokens: int = 64 << 20
    cap_bytes: int = 0
    tokenizer: str = ""


@dataclass(frozen=True, kw_only=True)
class Options:
    """How sources are read and tokenized; the fields match the options of `prepare-data`.

    `tokenizer` is a folder, a tokenizer.json or a hub name, and takes precedence over the recipe.
    `validation_sources` are held out in place of the recipe's share.
    """

    tokenizer: str = ""
    chat_template: str = ""
    eos_token: str = ""
    text_field: str = ""
    encoding: str = ""
    max_length: int = 0
    workers: int = 0
    fields: tuple[str, ...] = ()  # ROLE=KEY
    validation_sources: tuple[Path, ...] = ()

    @property
    def roles(self) -> tuple[tuple[str, str], ...]:
        return tuple(
            (role.strip(), key.strip()) for role, _, key in (each.partition("=") for each in self.fields)
        )


def check_settings(recipe: Recipe, options: Options) -> None:
    if not 0 <= recipe.validation_share < 1:
        raise PrepareError(Message("prepare.validation_share", share=recipe.validation_share))
    if (options.chat_template or options.eos_token) and not options.tokenizer:
        raise PrepareError(Message("prepare.tokenizer_required"))
    if options.fields:
        _check_fields(options)
    try:
        "a".encode(codecs.lookup(options.encoding or "utf-8").name)
    except (LookupError, ValueError) as error:
        raise PrepareError(Message("prepare.unknown_encoding", name=repr(options.encoding))) from error


def _check_fields(options: Options) -> None:
    roles = [role for role, _ in options.roles]
    for given, (role, key) in zip(options.fields, options.roles, strict=True):
        if role not in FIELD_ROLES or not key or (role != "prompt" and roles.count(role) > 1):
            raise PrepareError(
                Message("prepare.field_syntax", given=repr(given), roles=", ".join(FIELD_ROLES))
            )
    is_complete = "prompt" not in roles if "messages" in roles else {"prompt", "response"} <= set(roles)
    if options.text_field or not is_complete or ("reasoning" in roles and "response" not in roles):
        raise PrepareError(Message("prepare.field_roles"))
