"""`run.epochs`, and what a recipe with conversation data is checked for."""

import pytest

from ciuic.config import ConfigError, dump, load, read_resolved
from ciuic.config.amend import amended
from ciuic.config.conversations import split_problems
from ciuic.config.schedule import course_of
from tests.conversation_shards import records_of, write_shards
from tests.messages.coded import Coded, parts, refused


@pytest.fixture
def recipe(tmp_path):
    """Ten samples of two records each, four samples in a step."""
    write_shards(tmp_path / "chat", records_of([9] * 20))
    path = tmp_path / "recipe.toml"
    path.write_text(
        '[run]\nepochs = 3\n[job]\nranks_per_node = 1\n[data]\npath = "chat"\n'
        "[batch]\nglobal_batch_size = 4\nmicro_batch_size = 2\nsequence_length = 16\n"
    )
    return path


@pytest.mark.parametrize(
    ("overrides", "steps", "samples"),
    [
        ([], 8, 32),
        (["run.epochs=0.4"], 1, 4),
        (["batch.sequence_length=8"], 15, 60),
        (["batch.adaptive=grow"], 0, 30),
        (["run.steps=5"], 5, 20),
        (["run.steps=5", "run.epochs=2"], 5, 20),
    ],
)
def test_epochs_set_the_target_and_the_end_of_the_schedule(recipe, overrides, steps, samples):
    config = load(recipe, overrides)
    assert (config.run.steps, course_of(config).end) == (steps, samples * config.batch.sequence_length)


def test_a_stored_configuration_works_as_a_recipe(recipe):
    recipe.write_text(dump(load(recipe)))
    assert read_resolved(recipe).run.steps == 8
    assert load(recipe, ["batch.sequence_length=8"]).run.steps == 15


@pytest.mark.parametrize(
    ("override", "target"),
    [
        ("run.epochs=4", (4, 10, 640)),
        ("job.ranks_per_node=2", (3, 8, 512)),
        ("batch.global_batch_size=8", (3, 0, 480)),
        ("run.steps=20", (0, 20, 0)),
        ("run.epochs=0", (0, 8, 0)),
    ],
)
def test_a_resume_recomputes_the_target(recipe, override, target):
    config, _ = amended(load(recipe), [override], source="run", saved=4)
    assert (config.run.epochs, config.run.steps, config.run.tokens) == target
    assert amended(config, [], source="run", saved=5)[1] == ()


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("run.epochs=1", Coded("config.target_reached", step=4)),
        ("data.long_records=skip", Coded("config.immutable")),
    ],
)
def test_a_resume_refuses_a_past_target_and_another_packing(recipe, override, message):
    with refused(message):
        amended(load(recipe), [override], source="run", saved=4)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["data.evaluate_interval_steps=5"], Coded("dataset.no_validation")),
        (["data.long_records=skip", "batch.sequence_length=4"], Coded("dataset.nothing_fits", n=9)),
        (
            ["data.path=absent"],
            Coded(
                "config.problems", count=1, lines=Coded("config.problem", what=Coded("dataset.not_prepared"))
            ),
        ),
    ],
)
def test_what_cannot_be_trained_is_refused(recipe, overrides, message):
    with pytest.raises(ConfigError) as caught:
        load(recipe, overrides)
    assert message in parts(str(caught.value))


@pytest.mark.parametrize(
    ("name", "message"), [("a.jsonl", "is a file"), ("b", "Megatron"), ("b.bin", "Megatron")]
)
def test_unprepared_data_is_refused_with_the_command_that_prepares_it(recipe, name, message):
    for file in ("a.jsonl", "b.bin", "b.idx"):
        (recipe.parent / file).touch()
    with pytest.raises(ConfigError, match=f"{message}.*prepare-data OUT --source"):
        load(recipe, [f"data.path={name}"])


def test_a_recipe_sets_one_length(recipe):
    recipe.write_text(recipe.read_text().replace("epochs = 3", "epochs = 3\nsteps = 2"))
    with refused(Coded("config.several_lengths")):
        load(recipe)


def test_damaged_record_lengths_are_refused(recipe):
    path = recipe.parent / "chat" / "train.lengths"
    path.write_bytes(b"\x08\0\0\0\x0a\0\0\0" + path.read_bytes()[8:])  # same size, same sum
    with refused(Coded("dataset.lengths_mismatch")):
        load(recipe)


def test_a_family_that_cannot_separate_records_is_refused(recipe):
    (problem,) = split_problems(load(recipe).data, family="deepseek_v4", sequence_length=16)
    assert problem == Coded("errors.located", where="model.family", what=Coded("dataset.v4_conversations"))


def test_long_records_are_cut_only_on_request(recipe):
    with refused(Coded("dataset.long_refuse", count=20, total=20, length=7, fit=8)):
        load(recipe, ["batch.sequence_length=7"])
    assert load(recipe, ["batch.sequence_length=8"]).run.epoch_samples == 20
    assert load(recipe, ["batch.sequence_length=7", "data.long_records=truncate"]).run.epoch_samples == 20


def test_what_is_held_out_is_evaluated_at_the_end_unless_the_recipe_says_otherwise(recipe):
    assert load(recipe).data.evaluate_interval_steps == 0
    write_shards(recipe.parent / "held", records_of([9] * 20), records_of([9]))
    assert load(recipe, ["data.path=held"]).data.evaluate_interval_steps == 8
    assert (
        load(recipe, ["data.path=held", "data.evaluate_interval_steps=0"]).data.evaluate_interval_steps == 0
    )


def test_text_without_a_validation_split_is_refused_before_the_start(recipe):
    (recipe.parent / "index.json").write_text(
        '{"version": 1, "splits": {"train": {"shards": []}, "validation": {"shards": []}}}'
    )
    with refused(Coded("dataset.no_validation")):
        load(recipe, ["data.path=.", "run.steps=1", "data.evaluate_interval_steps=5"])


@pytest.mark.parametrize(
    ("overrides", "warmup"),
    [
        (["schedule.warmup=0.3"], 3),
        (["schedule.warmup_ratio=0"], 0),
        (["schedule.warmup=7%", "run.steps=100"], 7),
        (["schedule.warmup_ratio=0.5", "schedule.unit=tokens"], 256),
        (["schedule.warmup=0.5", "deepspeed.inline.scheduler={type='WarmupLR'}"], 4),
    ],
)
def test_a_warm_up_ratio_is_a_share_of_the_run(recipe, overrides, warmup):
    assert load(recipe, overrides).schedule.warmup == warmup
