"""Conversation data with random tokens, written directly in the stored format."""

import json
import random
import struct

import xxhash

from ciuic.config.sections.data import SUPERVISED_BIT

VOCAB_SIZE = 257


def records_of(lengths, seed=0):
    """Records of these lengths: a prompt, then an answer of at least one token."""
    chance = random.Random(seed)
    prompts = [chance.randrange(1, length) for length in lengths]
    return [
        [chance.randrange(1, VOCAB_SIZE) | (SUPERVISED_BIT if at >= prompt else 0) for at in range(length)]
        for length, prompt in zip(lengths, prompts, strict=True)
    ]


def write_shards(path, train, validation=(), *, tokenizer=None):
    """A prepared directory with seven records in each shard."""
    path.mkdir()

    def file(name, words):
        content = struct.pack(f"<{len(words)}I", *words)
        (path / name).write_bytes(content)
        digest = xxhash.xxh3_64_hexdigest(content)
        return {"file": name, "bytes": len(content), "tokens": len(words), "xxh3": digest}

    splits = {
        split: {
            "records": len(records),
            "lengths": file(f"{split}.lengths", [len(record) for record in records]),
            "shards": [
                file(f"{split}-{at}.bin", [word for record in records[at : at + 7] for word in record])
                for at in range(0, len(records), 7)
            ],
        }
        for split, records in (("train", train), ("validation", validation))
    }
    index = {"version": 2, "kind": "conversations", "dtype": "<u4", "splits": splits}
    index["tokenizer"] = tokenizer or {"kind": "bytes", "vocab_size": VOCAB_SIZE}
    (path / "index.json").write_text(json.dumps(index))
    return path
