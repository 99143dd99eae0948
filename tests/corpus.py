"""The training text of the tests: generated, so it is the same on every machine and after every edit."""

import random
from collections.abc import Sequence
from pathlib import Path

from ciuic.trainer.data.preparation import pipeline
from ciuic.trainer.data.preparation.settings import Options, Recipe

NAMES = (
    "self", "value", "step", "rank", "node", "batch", "path", "index", "loss", "weights", "config", "tokens",
    "layer", "size", "queue", "buffer", "offset", "result", "shard", "expert", "job", "key", "Error", "LIMIT",
)  # fmt: skip
LINES = (
    "    {a} = {b}.{c}({n})",
    "    if {a} is not None and {b} > {n}:\n        return {a}",
    "\n\ndef {a}_{b}({c}: int) -> list[str]:",
    '    """Return the {a} of each {b} that has a {c}."""',
    "    for {a} in {b}:\n        {c}[{a}] += {n}",
    "    # The {a} must be read before the {b} is written.",
    "from {a}.{b} import {c}",
    '    raise ValueError("{a} 超出范围：{n}")',
)


def document(seed: int, lines: int = 120) -> str:
    """Text that looks like source code, with skewed word frequencies."""
    uniform = random.Random(seed).random  # the only method whose sequence Python keeps across versions

    def pick(choices: Sequence[str]) -> str:
        return choices[int(uniform() * uniform() * len(choices))]

    return "".join(
        pick(LINES).format(a=pick(NAMES), b=pick(NAMES), c=pick(NAMES), n=int(uniform() * 100)) + "\n"
        for _ in range(lines)
    )


def prepare(sources, target, recipe, options=None):
    """Write the token shards of these sources and return their index."""
    return pipeline.run(sources, target, recipe, options or Options()).index


def prepared(folder: Path, vocab_size: int = 0) -> Path:
    """Write the corpus under `folder` and return the directory of its token shards."""
    texts, tokens = folder / "texts", folder / "tokens"
    texts.mkdir()
    for seed in range(60):
        (texts / f"{seed:02d}.txt").write_text(document(seed), encoding="utf-8")
    prepare([texts], tokens, Recipe(vocab_size=vocab_size, validation_share=0.1))
    return tokens
