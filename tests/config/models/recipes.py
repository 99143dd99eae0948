"""Model folders and prepared data as `check` sees them, made without torch."""

import json

import pytest

from ciuic.config import ConfigError, parse
from tests.conversation_shards import records_of, write_shards
from tests.trainer.tiny_published import model_settings, tokenizer_folder


def write_model(path, model_type="llama", **settings):
    tokenizer_folder(path)
    (path / "config.json").write_text(json.dumps(model_settings(model_type, **settings)))
    (path / "model.safetensors").write_bytes(b"weights")
    return path


def write_data(path, *, index=None, **tokenizer):
    facts = {"kind": "huggingface", "vocab_size": 300, "end": 2} | (index or {})
    write_shards(path, records_of([8] * 4), records_of([8]), tokenizer=facts)
    return path if facts["kind"] == "bytes" else tokenizer_folder(path, **tokenizer)


def edit_json(path, change):
    content = json.loads(path.read_text())
    change(content)
    path.write_text(json.dumps(content))


def recipe(place, **sections):
    """The configuration for the folders `model` and `data` below `place`."""
    value = {"run": {"steps": 1}, "model": {"init_from": "model"}, "data": {"path": "data"}}
    value["optimizer"] = {"lr": 1e-5}
    return parse(value | sections, source="recipe", bases=[place])


def refusal(place, **sections):
    with pytest.raises(ConfigError) as caught:
        recipe(place, **sections)
    (problem,) = caught.value.problems
    assert problem.what not in caught.value.told("zh")
    return str(problem)
