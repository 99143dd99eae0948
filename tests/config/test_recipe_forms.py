"""Recipes and --set as people type them."""

from operator import attrgetter

import pytest

from ciuic.config import ConfigError, dump, load
from ciuic.config.amend import amended, expanded
from ciuic.config.recipe.synonyms import SETTING_FOR
from tests.messages.coded import Coded, refused

BASE = 'run.steps = 10\njob.command = ["true"]\n'


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/user")
    monkeypatch.setenv("SCRATCH", str(tmp_path))
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)

    def run(text="", *overrides, encoding="utf-8"):
        (tmp_path / "recipe.toml").write_text(BASE + text, encoding=encoding)
        return load(tmp_path / "recipe.toml", overrides)

    return run


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_encodings(read, encoding):
    assert read('metadata.labels.team = "训练"\r\n', encoding=encoding).metadata.labels == {"team": "训练"}


def test_another_encoding_is_refused_with_its_line(read):
    with pytest.raises(ConfigError, match=f"line {len(BASE.splitlines()) + 1} is not UTF-8"):
        read('metadata.labels.team = "训练"\n', encoding="gbk")


@pytest.mark.parametrize(
    ("key", "written", "meant"),
    [
        ("deepspeed.reduce_bucket_size", "1e9", 10**9),
        ("schedule.length", "14.8e12", 14_800_000_000_000),
        ("profile.ranks", "[0.0, 1e1]", [0, 10]),
        ("optimizer.lr", '".0003"', 3e-4),
        ("job.warm", '"False"', False),
        ("job.account", "4711", "4711"),
        ("job.time_limit_min", '"90"', 90),
        ("job.time_limit_min", '"30:01"', 31),
        ("job.time_limit_min", "12:30:00", 750),
        ("job.time_limit_min", '"48:00:00"', 2880),
        ("job.time_limit_min", '"1-12"', 2160),
        ("job.time_limit_min", '"1-0:30"', 1470),
        ("job.time_limit_min", '"2-00:00:00"', 2880),
        ("job.exclude", '["gpu[08-10,12]", "a"]', ["gpu08", "gpu09", "gpu10", "gpu12", "a"]),
        ("job.time_limit_min", '"UNLIMITED"', 525_600),
        ("precision.dtype", '"torch.float32"', "fp32"),
        ("optimizer.name", '"Muon"', "muon"),
        ("job.exclude", '"b[1,2] a"', ["b1", "b2", "a"]),
        ("job.exclude", '["a,b"]', ["a", "b"]),
        ("job.exclude", '"a,b[1-2]"', ["a", "b1", "b2"]),
        ("job.environment", "{A = 8, B = 3.10, C = false}", {"A": "8", "B": "3.10", "C": "false"}),
        ("job.sbatch", "{exclusive = true, mem = 0, overcommit = false}", {"exclusive": "", "mem": "0"}),
        ("backup.directory", '"~/copies"', "/home/user/copies"),
        ("backup.directory", '"${UNSET:-$HOME}/copies"', "/home/user/copies"),
        ("job.mounts", '["${HOME}/a:/a"]', ["/home/user/a:/a"]),
        ("node.stage", '"$SCRATCH/stage"', "$SCRATCH/stage"),
    ],
)
def test_spellings_in_recipe_submit_and_resume(read, key, written, meant):
    override = key + "=" + written.strip('"')
    resumed, _ = amended(read(), expanded(read(), [override], source="run"), source="run", saved=None)
    for config in (read(f"{key} = {written}"), read("", override), resumed):
        assert repr(attrgetter(key)(config)) == repr(meant)


def test_set_keeps_text_and_takes_quoted_keys(read):
    config = read("", "job.environment.MASK=0x10", 'metadata.labels."ciuic.io/watchdog"=false')
    assert config.job.environment == {"MASK": "0x10"}
    assert not config.metadata.watched


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("job.nodes = 1.5", Coded("validation.int_type")),
        ("schedule.warmup_steps = 5", Coded("config.did_you_mean", key="schedule.warmup")),
        ("run.learning_rate = 1e-5", Coded("config.did_you_mean", key="optimizer.lr")),
        ("job.nodes = true", Coded("validation.int_type")),
        ("schedule.length = 1e300", Coded("validation.int_type")),
        ("schedule.length = " + "9" * 400, Coded("config.number_too_large")),
        ('job.time_limit_min = "2 days"', Coded("config.time_format")),
        ('job.exclude = ["gpu[1,4-2]"]', Coded("config.node_list_format")),
        ('job.exclude = ["gpu[1-999999999]"]', Coded("config.node_list_format")),
        ('run.root = "$UNSET/runs"', Coded("config.variable_unset", name="UNSET")),
        ('run.root = "$EMPTY/runs"', Coded("config.variable_unset", name="EMPTY")),
        ('data.path = "a\\u0000"', Coded("config.nul_character")),
        ("run.name = “a”", Coded("config.at_position", line=3)),
        ("run.name = “a”", "U+201C (LEFT DOUBLE QUOTATION MARK)"),
        ("job.nodes\u3000= 1", "U+3000 (IDEOGRAPHIC SPACE)"),
        ("a = " + "[" * 3000 + "]" * 3000, Coded("config.too_deep")),
        ("a" + ".a" * 100_000 + " = 1", Coded("config.too_deep")),
        ("#" * (1 << 20), Coded("config.file_too_large")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_bad_input_gets_one_problem(read, text, message):
    with refused(message) as caught:
        read(text)
    assert len(caught.value.problems) == 1


def test_deep_overrides_are_refused(read):
    for item in ("a=" + "[" * 3000, "a." * 3000 + "a=1"):
        with refused(Coded("config.too_deep")):
            read("", item)


def test_paths_of_a_command_are_expanded_and_scripts_are_not(read, tmp_path):
    words = ["python", "~/train.py", "-c", "~/a.yaml", "--out=$SCRATCH/out", "~root", "${lr}", 4]
    assert read("", f"job.command={words}").job.command == [
        "python", "/home/user/train.py", "-c", "/home/user/a.yaml", f"--out={tmp_path}/out", "~root", "${lr}", "4",
    ]  # fmt: skip
    shell = ["/bin/bash", "-lc", "$SCRATCH/run", "$HOME"]
    assert read("", f"job.command={shell}").job.command == shell


def test_a_directory_with_a_dollar_in_its_name_is_still_found(read, tmp_path):
    (tmp_path / "a$UNSET").mkdir()
    assert read('data.path = "a$UNSET"').data.path == str(tmp_path / "a$UNSET")


@pytest.mark.parametrize("name", ["HF_TOKEN", "OPS", "GH_PAT", "DB_PASSPHRASE"])
def test_credentials_are_neither_stored_nor_printed(read, monkeypatch, name):
    monkeypatch.setenv(name, "not-for-files")
    recipe = f'alerts.wecom.key_env = "OPS"\njob.environment.A = "${name}"'
    assert "not-for-files" not in dump(read(recipe, f'job.command=["run", "--key=${name}"]'))
    with refused(Coded("config.credential")) as caught:
        read(recipe, f"data.path=/data/${name}")
    assert "not-for-files" not in str(caught.value)


def test_suggested_settings_exist(read):
    attrgetter(*SETTING_FOR.values())(read())
