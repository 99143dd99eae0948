"""Packed samples hold exactly the stored records, wherever the shards are read from."""

import json

import numpy as np
import pytest

from ciuic.agent.startup.staging_child import stagers_of, turn
from ciuic.config import parse
from ciuic.config.sections.data import SUPERVISED_BIT
from ciuic.formats.layout import RunDir
from ciuic.replicas.bucket import CREDENTIALS as NAMES
from ciuic.replicas.bucket import Bucket
from ciuic.trainer.data.corpora import open_split
from ciuic.trainer.data.packed_reader import IGNORED
from tests.conversation_shards import records_of, write_shards
from tests.storage import CREDENTIALS

LENGTH = 24
STORED = records_of([2 + number * 7 % 33 for number in range(80)])


def config_of(**data):
    sections = {
        "run": {"epochs": 1},
        "data": {"long_records": "truncate"} | data,
        "batch": {"sequence_length": LENGTH},
    }
    return parse(sections, source="test", bases=())


def unpacked(reader, count=None):
    found = []
    for number in range(count or reader.samples):
        inputs, labels, positions, records = reader.sample(number)
        assert (labels[records == 0] == IGNORED).all()
        for record in range(1, records.max() + 1):
            own = records == record
            assert positions[own].tolist() == list(range(own.sum()))
            found.append((inputs[own].tolist(), labels[own].tolist()))
    return sorted(found)


def expected(records):
    return sorted(
        (
            [word % SUPERVISED_BIT for word in record[:-1][:LENGTH]],
            [word - SUPERVISED_BIT if word & SUPERVISED_BIT else IGNORED for word in record[1:][:LENGTH]],
        )
        for record in records
    )


@pytest.mark.parametrize("policy", ["truncate", "skip"])
def test_an_epoch_has_every_record_once_and_long_ones_are_reported(tmp_path, caplog, policy):
    config = config_of(path=str(write_shards(tmp_path / "chat", STORED)), long_records=policy)
    reader = open_split(config, "train", None)
    fitting = [record for record in STORED if len(record) <= LENGTH + 1]
    assert unpacked(reader) == expected(STORED if policy == "truncate" else fitting)
    assert reader.samples == config.run.epoch_samples
    assert f"{80 - len(fitting)} of 80 conversations exceed" in caplog.text


def test_conversations_mix_with_text(tmp_path, corpus):
    tokenizer = json.loads((corpus / "index.json").read_text())["tokenizer"]
    chat = write_shards(tmp_path / "chat", STORED, tokenizer=tokenizer | {"end_of_turn": 2})
    config = config_of(corpora=[{"path": str(chat)}, {"path": str(corpus)}])
    mixed = open_split(config, "train", None)
    assert mixed.samples == config.run.epoch_samples
    assert unpacked(mixed, mixed.counts[0]) == expected(STORED)
    text = open_split(config_of(path=str(corpus)), "train", None).sample(3)
    assert np.array_equal(
        mixed.sample(mixed.counts[0] + 3), [text[:-1], text[1:], range(LENGTH), [1] * LENGTH]
    )


def test_conversations_are_read_from_object_storage_and_from_staged_copies(tmp_path, endpoint, monkeypatch):
    for name in NAMES:
        monkeypatch.delenv(name, raising=False)
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    chat, store = write_shards(tmp_path / "chat", STORED[:16]), {"endpoint": endpoint}
    local = config_of(path=str(chat), store=store)
    bucket = Bucket("bucket", "", local.data.store, CREDENTIALS)
    for path in chat.iterdir():
        bucket.client.put(f"{tmp_path.name}/{path.name}", path.read_bytes())
    config = config_of(path=f"s3://bucket/{tmp_path.name}", store=store)
    assert config.run == local.run
    with pytest.raises(ValueError, match="conversations exceed batch"):
        config_of(path=config.data.path, store=store, long_records="refuse")
    reader = open_split(config, "train", tmp_path)
    assert unpacked(reader) == expected(STORED[:16])
    assert turn(stagers_of(config, RunDir(path=tmp_path / "run"), tmp_path), lambda _: None).complete
    assert unpacked(reader) == expected(STORED[:16])
    assert (reader.bytes.from_source, reader.bytes.from_copies) == (16, 16)
