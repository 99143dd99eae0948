"""What a tokenizer's ids stand for, so that two tokenizers compare equal however their files were saved."""

import json
from collections.abc import Mapping
from dataclasses import dataclass

from ciuic.messages import Message


@dataclass(frozen=True, kw_only=True)
class Vocabulary:
    """Tokens by id, the ids of added tokens among them, and the BPE merges in their order."""

    tokens: Mapping[int, str]
    added: frozenset[int]
    merges: tuple[str, ...]


def read_vocabulary(files: Mapping[str, bytes]) -> Vocabulary | None:
    """The vocabulary in a tokenizer's files, given by name; None if it is in no JSON format.

    Raises:
        ValueError: a file is damaged.
    """
    try:
        return _parse(files)
    except (LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def _parse(files: Mapping[str, bytes]) -> Vocabulary | None:
    if "tokenizer.json" in files:
        content = json.loads(files["tokenizer.json"])
        vocab, merges = content["model"]["vocab"], content["model"].get("merges") or ()
        added = {token["id"]: token["content"] for token in content.get("added_tokens") or ()}
    elif {"vocab.json", "merges.txt"} <= files.keys():
        vocab = json.loads(files["vocab.json"])
        lines = files["merges.txt"].decode("utf-8-sig").splitlines()
        merges = [line for line in lines if line and not line.startswith("#version")]
        added = {number: token for token, number in json.loads(files.get("added_tokens.json", b"{}")).items()}
    else:
        return None
    if isinstance(vocab, list):  # Unigram: (token, score) in the order of the ids
        tokens = {number: entry[0] for number, entry in enumerate(vocab)}
    else:
        tokens = {number: token for token, number in vocab.items()}
    declared = json.loads(files.get("tokenizer_config.json", b"{}")).get("added_tokens_decoder") or {}
    configured = {int(number): token["content"] for number, token in declared.items()}
    return Vocabulary(
        tokens=configured | tokens | added,
        added=frozenset(configured | added),
        # Older versions of the tokenizers library write a merge as "a b", newer ones as a pair.
        merges=tuple(merge if isinstance(merge, str) else " ".join(merge) for merge in merges),
    )


def difference(data: Vocabulary, model: Vocabulary) -> str:
    """How the data's ids would mean something else to the model, "" if they would not.

    Either side may have added tokens at ids that the other does not use.
    """
    for number in sorted(data.tokens.keys() & model.tokens.keys()):
        if data.tokens[number] != model.tokens[number]:
            return Message(
                "models.token_differs",
                number=number,
                ours=repr(data.tokens[number]),
                theirs=repr(model.tokens[number]),
            )
    if (data.tokens.keys() ^ model.tokens.keys()) - data.added - model.added:
        return Message("models.token_counts_differ", ours=len(data.tokens), theirs=len(model.tokens))
    return "" if data.merges == model.merges else Message("models.merges_differ")
