"""Bad configurations: everything that is wrong, in one go, each with its place and what would be right."""

import tomllib
from pathlib import Path

import pytest

from ciuic.config import ConfigError, dump, load, parse, read_resolved
from ciuic.config.amend import amended
from tests.config.models.recipes import write_model
from tests.messages.coded import Coded, parts, refused

GOOD = '[run]\nname = "tiny"\nsteps = 10\n[job]\ncommand = ["true"]\n'


def _problems(tmp_path: Path, text: str, overrides: tuple[str, ...] = ()) -> dict[str, str]:
    path = tmp_path / "run.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load(path, overrides)
    return {problem.where: problem.what for problem in caught.value.problems}


def test_all_problems_come_in_one_go(tmp_path: Path) -> None:
    found = _problems(
        tmp_path,
        """
        [run]
        steps = "many"
        stepz = 3
        [jobs]
        [job]
        nodes = 0
        [batch]
        global_batch_size = 10
        micro_batch_size = 4
        """,
    )
    assert Coded("validation.int_type") in parts(found["run.steps"])
    assert "'many'" in found["run.steps"]
    assert found["run.stepz"] == 'unknown key; did you mean "steps"?'
    assert Coded("config.did_you_mean", key="job") in parts(found["jobs"])
    assert Coded("validation.greater_than_equal", ge=1) in parts(found["job.nodes"])


def test_contradictions_are_told_beside_wrong_types(tmp_path: Path) -> None:
    found = _problems(
        tmp_path,
        """
        [run]
        steps = "many"
        [job]
        gpus_per_node = 1
        ranks_per_node = 3
        [batch]
        global_batch_size = 10
        micro_batch_size = 4
        """,
    )
    assert set(found) >= {"run.steps", "job.ranks_per_node", "batch.global_batch_size", "data.path"}


def test_a_place_for_copies_that_cannot_be_is_told_without_what_was_written(tmp_path: Path) -> None:
    found = _problems(
        tmp_path,
        GOOD
        + """
        [metadata.labels]
        "ciuic.io/checkpoint-path" = "s3://AKIAKEY:hunter2@bucket/x"
        [mirror]
        endpoint = "https://AKIAKEY:hunter2@host"
        [backup]
        directory = "elsewhere"
        """,
    )
    assert found["metadata.labels"] == Coded("config.label_bucket")
    assert Coded("config.endpoint_format") in parts(found["mirror.endpoint"])
    assert Coded("config.not_absolute") in parts(found["backup.directory"])
    assert "hunter2" not in str(found)


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("[run]\nsteps = 1\ntokens = 1", "run.steps"),
        ("[run]", "run.steps"),
        ("[run]\nsteps = 1\nname = 'a; rm -rf x'", "run.name"),
        ("[run]\nsteps = 1\n[job]\npartition = 'a; rm -rf x'", "job.partition"),
        ("[run]\nsteps = 1\n[job]\nexecutor = 'kubernetes'", "job.executor"),
        ("[run]\nsteps = 1\n[job.sbatch]\ndependency = 'singleton'", "job.sbatch.dependency"),
        ('[run]\nsteps = 1\n[job.sbatch]\nreservation = "a\\nb"', "job.sbatch.reservation"),
        ("[run]\nsteps = 1\n[metadata.labels]\n\"ciuic.io/watchdog\" = 'no'", "metadata.labels"),
        ("[run]\nsteps = 1\n[alerts.wecom]\nkey_env = 'https://host?key=x'", "alerts.wecom.key_env"),
        (
            "[run]\nsteps = 1\n[[alerts.wecom]]\n[[alerts.wecom]]\nper_minute = 30",
            "alerts.wecom.1.per_minute",
        ),
        ("[run]\nsteps = 1\n[[alerts.wecom]]\n[[alerts.wecom]]", "alerts.wecom.key_env"),
        ("[run]\nsteps = 1\n[alerts.feishu]\nkey = 'x'", "alerts.feishu.key"),
        ("[run]\nsteps = 1\n[alerts.dingtalk]\nquiet = '22-8'", "alerts.dingtalk.quiet"),
        ("[run]\nsteps = 1\n[alerts.wecom]\ndigest = '09:00'\ntime_zone = 'Mars'", "alerts.wecom.time_zone"),
        ("[run]\nsteps = 1\n[alerts.wecom]\nproxy = 'http://me:pw@proxy:80'", "alerts.wecom.proxy"),
        ("[run]\nsteps = nan", "run.steps"),
        ("[run\nsteps", "file"),
    ],
)
def test_each_bad_value_is_refused_at_its_place(tmp_path: Path, text: str, where: str) -> None:
    assert any(found.startswith(where) for found in _problems(tmp_path, text))


def test_a_missing_file_and_bad_overrides_are_problems_too(tmp_path: Path) -> None:
    with refused(Coded("config.no_file", path=str(tmp_path / "nothing.toml"))):
        load(tmp_path / "nothing.toml")
    assert "--set run.steps" in _problems(tmp_path, GOOD, ("run.steps",))
    assert "run.steps" in _problems(tmp_path, GOOD, ("run.steps=x",))


def test_overrides_take_toml_values_and_bare_words(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    config = load(path, ("run.steps=20", "run.name=other", 'job.exclude=["n1"]', "alerts.wecom.per_minute=5"))
    assert (config.run.steps, config.run.name, config.job.exclude) == (20, "other", ["n1"])
    assert config.alerts.wecom[0].per_minute == 5


def test_who_is_told_when_nobody_one_or_several_are_named(tmp_path: Path) -> None:
    def names(text: str) -> list[str]:
        path = tmp_path / "run.toml"
        path.write_text(GOOD + text)
        config = load(path)
        assert read_resolved(_written(tmp_path, dump(config))).alerts == config.alerts
        return [receiver.name for receiver in config.alerts.receivers]

    assert names("") == ["wecom:CIUIC_WECOM_KEY"]
    assert names("[alerts.wecom]\nlanguage = 'en'") == ["wecom:CIUIC_WECOM_KEY"]
    assert names("[alerts.feishu]") == ["feishu:CIUIC_FEISHU_KEY"]
    assert names("[[alerts.wecom]]\n[[alerts.wecom]]\nkey_env = 'OPS'\n[alerts.webhook]") == [
        "wecom:CIUIC_WECOM_KEY",
        "wecom:OPS",
        "webhook:CIUIC_WEBHOOK_URL",
    ]
    assert names("[alerts]\nwecom = []") == []


def _written(folder: Path, text: str) -> Path:
    path = folder / "resolved.toml"
    path.write_text(text)
    return path


def test_the_resolved_file_reads_back_the_same(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    config = load(path)
    resolved = tmp_path / "resolved.toml"
    resolved.write_text(dump(config))
    assert read_resolved(resolved) == config
    assert tomllib.loads(resolved.read_text())["supervisor"]["max_failures"] == 8


def test_a_run_of_another_version_keeps_what_is_known_and_names_the_rest(tmp_path: Path) -> None:
    """After an upgrade its runs stay in care. What a person writes is refused as ever."""
    resolved = tmp_path / "resolved.toml"
    for receivers in ("[alerts.wecom]", "[[alerts.wecom]]"):
        text = f"[run]\nsteps = 7\n[node]\nrolls = 3\n[gone]\na = 1\n{receivers}\nshout = true\n"
        resolved.write_text(text)
        found = read_resolved(resolved)
        assert found.run.steps == 7
        assert {key.replace(".0.", ".") for key in found.passed_over} == {
            "node.rolls",
            "gone",
            "alerts.wecom.shout",
        }
        assert len(found.alerts.receivers) == 1
    with refused(Coded("validation.extra_forbidden")):
        load(resolved)
    resolved.write_text('[gone]\na = 1\n[run]\nsteps = "many"\n')
    with pytest.raises(ConfigError, match="steps"):
        read_resolved(resolved)


def test_deepspeed_json_is_taken_in_so_that_the_run_stands_alone(tmp_path: Path) -> None:
    (tmp_path / "ds.json").write_text('{"zero_optimization": {"stage": 1}}')
    (tmp_path / "run.toml").write_text(GOOD + '[deepspeed]\nconfig = "ds.json"\n')
    config = load(tmp_path / "run.toml")
    assert config.deepspeed.config == ""
    assert config.deepspeed.inline == {"zero_optimization": {"stage": 1}}


def test_files_of_a_command_are_found_beside_the_recipe(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    (tmp_path / "python3").touch()  # a program without a slash is PATH's
    text = GOOD.replace('["true"]', '["python3", "train.py", "--out", "here"]')
    (tmp_path / "run.toml").write_text(text)
    command = load(tmp_path / "run.toml").job.command
    assert command == ["python3", str(tmp_path / "train.py"), "--out", "here"]


def test_a_venvs_python_stays_the_venvs_and_an_argument_may_be_long(tmp_path: Path) -> None:
    python, code = tmp_path / "venv/bin/python", "pass; " * 100
    python.parent.mkdir(parents=True)
    python.symlink_to("/bin/sh")
    (tmp_path / "run.toml").write_text(GOOD.replace('["true"]', f'["venv/bin/python", "-c", "{code}"]'))
    assert load(tmp_path / "run.toml").job.command == [str(python), "-c", code]


def test_a_program_of_ones_own_does_not_become_our_trainer(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(GOOD)
    with refused(Coded("config.immutable"), at="job.command"):
        amended(load(tmp_path / "run.toml"), ["job.command=[]"], source="r", saved=4)


def test_an_unknown_deepspeed_key_is_a_warning_not_a_silent_pass(tmp_path: Path) -> None:
    found = []
    load(_written(tmp_path, GOOD + "[deepspeed.inline]\nzero_optimisation = 1\n"), warn=found.append)
    assert [warning.where for warning in found] == ["[deepspeed]", "deepspeed.zero_optimisation"]


@pytest.mark.parametrize("path", sorted(Path("configs").glob("*.toml")), ids=lambda path: path.name)
def test_every_recipe_is_sound(path: Path, tmp_path: Path) -> None:
    value = tomllib.loads(path.read_text())
    if "init_from" in value.get("model", {}):  # a local stand-in for the hub's model, and no data of another
        value["model"]["init_from"] = str(write_model(tmp_path / "model"))
        value["data"]["path"] = str(tmp_path / "unprepared")
    try:
        parse(value, source=str(path), bases=[path.parent.resolve(), Path.cwd()])
    except ConfigError as error:
        # The data of a recipe is prepared by its user; everything else must be right.
        assert {problem.where for problem in error.problems} == {"data.path"}  # noqa: PT017


def test_rules_by_class_of_failure_have_closed_keys_and_survive_the_run_directory(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(
        GOOD + '[supervisor.rules.gpu-oom]\nretry = "never"\n[supervisor.rules.hang]\nbudget = 3\n'
    )
    config = load(path)
    assert {cause.value: rule.budget for cause, rule in config.supervisor.rules.items()} == {
        "gpu-oom": 0,
        "hang": 3,
    }
    path.write_text(dump(config))
    assert read_resolved(path).supervisor.rules == config.supervisor.rules
    wrong = '[supervisor.rules]\ngpu-oom = {retry = "nevr", budget = -1}\nnone = {}\noom = {}\nnan = {colour = 1}\n'
    assert {where.removeprefix("supervisor.rules.") for where in _problems(tmp_path, GOOD + wrong)} == {
        "gpu-oom.retry", "gpu-oom.budget", "none.[key]", "oom.[key]", "nan.colour",
    }  # fmt: skip


def test_settings_of_a_run_change_between_two_attempts(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(GOOD)
    config = load(path)
    found, changes = amended(config, ["job.nodes=3", "run.steps=10"], source="r", saved=4)
    assert found.job.nodes == 3
    assert [str(item) for item in changes] == ["job.nodes: 1 → 3"]
    again, none = amended(found, ["job.nodes=3"], source="r", saved=4)
    assert (again, none) == (found, ())
    with pytest.raises(ConfigError) as caught:
        amended(config, ["run.seed=4", "job.executor=slurm", "jobs.nodes=2", "x"], source="r", saved=4)
    told = {problem.where: problem.what for problem in caught.value.problems}
    assert Coded("config.fixed_data_order") in parts(told["run.seed"])
    assert {"job.executor", "--set x"} <= set(told)
    with refused(Coded("config.target_reached", step=4), at="run.steps"):
        amended(config, ["run.steps=4"], source="r", saved=4)
    with refused(Coded("config.did_you_mean", key="job")):
        amended(config, ["jobs.nodes=2"], source="r", saved=4)


def test_one_setting_of_a_receiver_can_be_changed_as_at_submission(tmp_path: Path) -> None:
    config = load(_written(tmp_path, GOOD), ["alerts.wecom.key_env=TEAM", "alerts.wecom.language=en"])
    changes = ["alerts.wecom.language=zh", "alerts.feishu.language=en"]
    found, _ = amended(config, changes, source="r", saved=4)
    assert [(item.key_env, item.language) for item in found.alerts.wecom] == [("TEAM", "zh")]
    assert [item.language for item in found.alerts.feishu] == ["en"]
    two, _ = amended(config, ['alerts.wecom=[{key_env="A"}, {key_env="B"}]'], source="r", saved=4)
    with pytest.raises(ConfigError, match=r"set the whole list, as in wecom=\[\{language="):
        amended(two, changes, source="r", saved=4)
    with refused(Coded("config.not_table", name="command")):
        amended(config, ["job.command.first=python"], source="r", saved=4)


def test_ranks_that_the_global_batch_does_not_divide_by_are_refused_with_what_would(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text("[run]\nsteps = 3\n[job]\nranks_per_node = 2\n")
    config = load(path, only=frozenset({"run"}))
    with refused(Coded("config.batch_not_divisible"), Coded("validation.either", first=12, last=24)):
        amended(config, ["job.ranks_per_node=3"], source="r", saved=4)


def test_a_run_with_checkpoints_keeps_its_json_and_the_sizes_of_its_network(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    (tmp_path / "tokens").mkdir()
    (tmp_path / "tokens/index.json").write_text(
        '{"version": 1, "splits": {"train": {"shards": []}, "validation": {"shards": []}}}'
    )
    path.write_text('[run]\nname = "tiny"\nsteps = 10\n[data]\npath = "tokens"\n')
    config = load(path)
    with refused(Coded("config.fixed_json"), at="deepspeed.config"):
        amended(config, ["deepspeed.config=ds.json"], source="r", saved=4)
    with refused(Coded("deepspeed.conflict", ours="1.0"), at="optimizer.gradient_clipping"):
        amended(config, ["deepspeed.inline.gradient_clipping=0.5"], source="r", saved=4)
    wider, order = "model.hidden_size=256", "checkpoint.model_change=allow"
    with refused(Coded("config.architecture_changed"), at="model.hidden_size"):
        amended(config, [wider], source="r", saved=4)
    for settings, saved in (
        ([wider], None),
        ([wider, order], 4),
        (["model.routed_scaling_factor=2.0"], 4),
    ):
        found, _ = amended(config, settings, source="r", saved=saved)
        assert found != config


def test_ranks_of_a_profile_are_ranks_of_the_run(tmp_path: Path) -> None:
    text = "[run]\nsteps = 1\n[job]\nranks_per_node = 2\n[batch]\nglobal_batch_size = 8\n[profile]\nranks = [0, 2]\n"
    assert _problems(tmp_path, text)["profile.ranks"] == Coded("config.no_such_rank", ranks="2", all=2)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["run.steps=2000", "schedule.length=0.03"], Coded("config.whole_steps", total=2000, result=60)),
        (["schedule.length=20%"], Coded("config.whole_steps", ratio=0.2, result=2)),
        (["schedule.unit=tokens", "schedule.length=0.9"], Coded("config.whole_tokens", key="length")),
        (["run.steps=many", "schedule.length=0.03"], Coded("config.whole_steps", total=1000, result=30)),
        (["schedule.warmup=nan"], Coded("validation.int_type")),
    ],
)
def test_a_ratio_in_the_schedule_is_refused_with_its_unit_and_conversion(tmp_path, overrides, expected):
    with refused(expected):
        load(_written(tmp_path, GOOD), overrides)
