"""Settings that have no effect on a kind of program."""

import tomllib
from pathlib import Path

import pytest

from ciuic.config import RunConfig, dump, parse, read_resolved
from ciuic.config.amend import amended
from ciuic.config.ineffective import ineffective_warnings
from ciuic.config.recipe.values import coerce
from ciuic.config.sections.scope import declared
from ciuic.messages import code_of
from tests.commands import run_ciuic

CHECKOUT = Path(__file__).parents[2]
# In a section whose settings differ in scope, these were found to have the section's.
INHERITING = {
    "run": "name root steps tokens",
    "job": """executor nodes spare_nodes gpus_per_node ranks_per_node cpus_per_node time_limit_min
        signal_before_limit_s partition account allocation qos exclude sbatch script inherit_environment warm export
        environment expand_variables""",
    "node": "interface preflight compare_s metrics_port metrics_address",
    "numerics": "skip_limit spike_factor spike_window embedding_clipping replay watch_gradients cross_check "
    "cross_check_interval_steps",
    "checkpoint": """interval_steps interval_minutes auto_least_minutes auto_most_minutes mtbf_hours background
        while_saving on_error keep_last model_change keep_every_steps keep_best""",
    "monitor": """beat_s start_s compile_s load_s first_step_s step_s evaluate_s save_s hang_factor hang_floor_s
        hang_grace_s log_mb_per_hour node_silent_s slow_factor slow_s spike_sigma unknown_alert_s""",
}
COMMAND = 'job.command = ["true"]\n'
TRAINER = 'run.steps = 5\ndata.path = "."\n'


@pytest.fixture
def loaded(tmp_path):
    (tmp_path / "index.json").write_text(
        '{"version": 1, "splits": {"train": {"shards": []}, "validation": {"shards": []}}}'
    )

    def load(text):
        warnings = []
        config = parse(tomllib.loads(text), source="test", bases=[tmp_path], warn=warnings.append)
        return config, [item.where for item in warnings if code_of(item.what).startswith("scope.")]

    return load


@pytest.mark.parametrize("section", RunConfig.model_fields)
def test_every_setting_has_a_scope(section):
    table = RunConfig.model_fields[section]
    assert declared(table), "annotate the section in RunConfig with a scope"
    fields = table.annotation.model_fields
    if any(map(declared, fields.values())):
        inheriting = {key for key, field in fields.items() if not declared(field)}
        assert inheriting == set(INHERITING[section].split()), "annotate the setting, or list it above"


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (
            COMMAND + 'model.preset = "tiny"\nmodel.layers = 3\ncheckpoint.interval_steps = 5\nrun.seed = 1',
            "run.seed, [model], checkpoint.interval_steps",
        ),
        (COMMAND + 'monitor.on_loss_spike = "rollback"', 'monitor.on_loss_spike = "rollback"'),
        (COMMAND + 'numerics.on_nan = "lower-scale"', 'numerics.on_nan = "lower-scale"'),
        (COMMAND + "profile.at_steps = [3]", "[profile]"),
        (COMMAND + 'job.script = "a.sbatch"\njob.mounts = ["/a"]', "job.mounts"),
        (TRAINER + 'monitor.log_pattern = "(?P<step>1)"', "monitor.log_pattern"),
        (COMMAND + 'monitor.on_loss_spike = "ignore"\nnumerics.on_nan = "stop"\nrun.steps = 9', None),
        (COMMAND + 'checkpoint.keep_last = 3\ncheckpoint.memory = false\njob.mounts = ["/a"]', None),
        (TRAINER + 'job.launch = "rank"\ncheckpoint.interval_steps = 2', None),
        (TRAINER + 'job.command = ["nsys", "profile", "python", "-m", "ciuic.trainer"]', None),
    ],
)
def test_settings_without_effect_are_named_in_one_warning(loaded, text, named):
    assert loaded(text)[1] == ([named] if named else [])


@pytest.mark.parametrize(
    ("base", "setting"),
    [
        (TRAINER, 'checkpoint.foreign_glob = "x-*"'),
        (TRAINER, 'checkpoint.resume = "self"'),
        (TRAINER, 'checkpoint.resume_args = ["--resume"]'),
        (TRAINER, 'job.launch = "once"'),
        (TRAINER, 'job.workdir = "."'),
        (TRAINER, 'job.setup = ["true"]'),
        (COMMAND, "job.min_nodes = 1"),
        (COMMAND, "run.epochs = 2"),
        (COMMAND, 'trackers.wandb_project = "p"'),
    ],
)
def test_what_ciuic_would_act_on_is_not_stored(loaded, base, setting):
    plain, _ = loaded(base)
    config, warnings = loaded(base + setting)
    assert (dump(config), len(warnings)) == (dump(plain), 1)
    config, changes = amended(
        plain, [setting.replace(" = ", "=")], source="test", saved=None, warn=warnings.append
    )
    assert (dump(config), changes, len(warnings)) == (dump(plain), (), 2)


@pytest.mark.parametrize("text", [COMMAND, TRAINER, COMMAND + "job.gpus_per_node = 1"])
def test_a_stored_run_lists_every_setting_and_gets_no_warning(loaded, text):
    assert loaded(dump(loaded(text)[0]))[1] == []


def test_shipped_recipes_and_released_runs_get_no_warning():
    recipes = [
        RunConfig.model_validate(coerce(tomllib.loads(path.read_text()), RunConfig))
        for path in CHECKOUT.glob("configs/*.toml")
    ]
    runs = [read_resolved(path) for path in CHECKOUT.glob("tests/data/released/runs-*/runs/*/run.toml")]
    assert recipes
    assert runs
    assert [text for config in (*recipes, *runs) for text in ineffective_warnings(config)] == []


@pytest.mark.parametrize(
    ("words", "kind"),
    [
        ("check SET recipe.toml", "a custom command"),
        ("submit --dry-run SET recipe.toml", "a custom command"),
        ("run --dry-run --executor local SET -- true", "a custom command"),
        ("check SET job.sbatch", "an sbatch script"),
    ],
)
def test_the_commands_warn_once(tmp_path, words, kind):
    (tmp_path / "recipe.toml").write_text(COMMAND)
    (tmp_path / "job.sbatch").write_text("#!/bin/bash\n#SBATCH -N 1 -t 10\nsrun true\n")
    done = run_ciuic(*words.replace("SET", "--set checkpoint.interval_steps=5").split(), cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("no effect") == 1
    assert f"warning: checkpoint.interval_steps: no effect on {kind}" in done.stderr
