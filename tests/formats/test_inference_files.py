"""An export gets the tokenizer, chat template and stop tokens that the run trained with."""

import json
import shutil

import pytest

from ciuic.config import dump
from ciuic.formats.inference_files import inference_files, keep_data_tokenizer
from ciuic.formats.layout import RunDir
from tests.config.models.recipes import edit_json, recipe, write_data, write_model

SETTINGS = {"bos_token_id": 7, "eos_token_id": 8, "pad_token_id": 9}


@pytest.fixture
def run(tmp_path):
    """A run that has started from a model. Each test then writes its data."""
    run = RunDir(path=tmp_path / "run")
    shutil.copytree(write_model(tmp_path / "model"), run.start)
    write_data(tmp_path / "data")
    run.config.write_text(dump(recipe(tmp_path)))
    shutil.rmtree(tmp_path / "data")
    return run


def test_the_models_own_files_are_kept_and_it_stops_where_it_was_taught_to(run, tmp_path):
    data = write_data(tmp_path / "data", index={"end_of_turn": 1})
    edit_json(data / "tokenizer_config.json", lambda settings: settings.update(tokenizer_class="Newer"))
    (run.start / "generation_config.json").write_text('{"eos_token_id": 0, "temperature": 0.6}')
    found = inference_files(run, SETTINGS)
    assert found.files["tokenizer_config.json"] == (run.start / "tokenizer_config.json").read_bytes()
    assert json.loads(found.files["generation_config.json"]) == SETTINGS | {
        "eos_token_id": [0, 2, 1],
        "temperature": 0.6,
    }
    assert found.token_ids == {}


def test_the_datas_chat_template_wins_even_after_the_data_is_deleted(run, tmp_path):
    (run.start / "chat_template.jinja").write_text("published")
    write_data(tmp_path / "data", template="trained")
    run.config.unlink()  # a trainer started by hand has none
    assert inference_files(run, SETTINGS).files["chat_template.jinja"] == b"published"
    keep_data_tokenizer(run, recipe(tmp_path).data)
    shutil.rmtree(tmp_path / "data")
    files = inference_files(run, SETTINGS).files
    assert json.loads(files["tokenizer_config.json"])["chat_template"] == "trained"
    assert "chat_template.jinja" not in files


@pytest.mark.parametrize("from_scratch", [True, False])
def test_a_run_on_another_tokenizer_gets_that_one_and_its_ids(run, tmp_path, from_scratch):
    if from_scratch:
        shutil.rmtree(run.start)
    data = write_data(tmp_path / "data", text="other words entirely")
    found = inference_files(run, SETTINGS)
    assert found.files["tokenizer.json"] == (data / "tokenizer.json").read_bytes()
    ids = {"bos_token_id": None, "eos_token_id": 2, "pad_token_id": 0}
    assert found.token_ids == json.loads(found.files["generation_config.json"]) == ids
