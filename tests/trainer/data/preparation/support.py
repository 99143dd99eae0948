"""Runs prepare-data in this process and reads its output back without the product's readers."""

import json
from itertools import groupby

import numpy as np
from tokenizers import Tokenizer
from typer.testing import CliRunner

from ciuic.cli.trainer.app import app
from tests.supervisor.schemas import check


def jsonl(records, **options):
    return "".join(json.dumps(record, **options) + "\n" for record in records)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def invoke(target, source, *more):
    line = ["prepare-data", target, "--source", source, "--vocab", 0, "--validation", 0, *more]
    return CliRunner().invoke(app, list(map(str, line)), catch_exceptions=False)


def prepared(target, source, *more):
    result = invoke(target, source, "--json", *more)
    assert result.exit_code == 0, result.output
    return check("prepare-data", result.stdout)


def refused(target, source, *more):
    result = invoke(target, source, *more)
    assert result.exit_code == 1, result.output
    assert not target.exists()
    assert not list(target.parent.glob(".*.partial"))
    return result.stderr


def tokens(target, split="train"):
    index = json.loads((target / "index.json").read_bytes())
    shards = index["splits"][split]["shards"]
    return [
        token for shard in shards for token in np.fromfile(target / shard["file"], index["dtype"]).tolist()
    ]


def texts(target, split="train"):
    """The documents of data that was prepared as plain bytes."""
    return [bytes(run).decode() for end, run in groupby(tokens(target, split), (256).__eq__) if not end]


def masked(target):
    """All conversations as one text, with the supervised parts in «»."""
    tokenizer, text = Tokenizer.from_file(str(target / "tokenizer.json")), ""
    for supervised, run in groupby(tokens(target), lambda token: token >> 31):
        part = tokenizer.decode([token % 2**31 for token in run], skip_special_tokens=False)
        text += f"«{part}»" if supervised else part
    return text


def chat(*contents):
    return [
        {"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(contents)
    ]


def snapshot(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}
