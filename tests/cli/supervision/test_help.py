"""Help groups the commands, and exists in Chinese."""

import os
import re
import subprocess
import sys

import pytest
from rich.cells import cell_len
from typer.main import get_command
from typer.testing import CliRunner

from ciuic.cli.help import GROUPS, translations
from ciuic.cli.main import application
from tests.commands import run_ciuic

CHINESE = re.compile(r"[一-鿿]")


def walk(command, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from walk(child, (*path, name))


COMMANDS = dict(walk(get_command(application())))


def ciuic(*words, app=None, width=78, **environment):
    """78 is the width of help in a pipe and in a terminal of 80 columns or more."""
    variables = dict.fromkeys(["CIUIC_LANG", "LC_ALL", "LC_MESSAGES", "LANG"]) | environment
    return CliRunner().invoke(app or application(), words, env=variables, terminal_width=width)


def texts(command):
    parameters = command.get_params(command.context_class(command))
    parts = [
        *command.help.split("\n\n"),
        *(item.help for item in parameters if item.help and not item.hidden),
    ]
    return [" ".join(part.split()) for part in parts]


def sections(page):
    found = re.findall(r"^(\S.*)[:：]\n((?:  .*\n)+)", page, re.MULTILINE)
    return {heading: re.findall(r"^  (\S+)", rows, re.MULTILINE) for heading, rows in found}


def test_every_command_is_in_one_group():
    grouped = [name for names in GROUPS.values() for name in names]
    assert [name for name in COMMANDS[()].commands if grouped.count(name) != 1] == []


def test_help_lists_the_commands_by_task():
    shown = sections(ciuic("--help").stdout)
    assert list(shown) == ["Options", *GROUPS]
    assert shown["Start a run"][:2] == ["run", "submit"]
    assert sorted(name for heading in GROUPS for name in shown[heading]) == sorted(COMMANDS[()].commands)


def test_a_command_without_a_group_or_a_translation_is_shown_in_english():
    app = application()
    app.command("new", help="Do something new.")(lambda: None)
    app.command("internal", hidden=True)(lambda: None)
    assert sections(ciuic("--help", app=app).stdout)["Commands"] == ["new"]
    assert re.search(r"命令：\n  new +Do something new\.\n", ciuic("--help", app=app, CIUIC_LANG="zh").stdout)
    assert "\n  Do something new.\n\n选项：" in ciuic("new", "--help", app=app, CIUIC_LANG="zh").stdout


def test_every_text_has_a_translation_and_every_translation_a_text():
    english = {"Arguments", "Options", "Commands", *GROUPS}.union(*map(texts, COMMANDS.values()))
    chinese = translations()["texts"]
    missing = [f'"{text}" = ""' for text in sorted(english) if not CHINESE.search(chinese.get(text, ""))]
    unused = sorted(chinese.keys() - english)
    assert not missing + unused, "\n".join(["help.zh.toml lacks:", *missing, "and does not need:", *unused])


def test_translations_keep_the_names_of_options_variables_and_settings():
    name = re.compile(r"--[a-z-]+|`[^`]+`|\b[A-Z]+_[A-Z_]+|\[[a-z]+\]")
    for english, chinese in translations()["texts"].items():
        assert set(name.findall(english)) == set(name.findall(chinese)), english


@pytest.mark.parametrize("path", COMMANDS, ids=" ".join)
def test_each_page_is_chinese_and_fits_80_columns(path):
    result = ciuic(*path, "--help", "--lang", "zh")
    page = result.stdout
    assert result.exit_code == 0
    assert page.startswith(f"用法：{' '.join(['ciuic', *path])} [选项]")
    for text in texts(COMMANDS[path]):
        assert "".join(translations()["texts"][text].split()) in "".join(page.split())
    body = page.partition("\n")[2]
    assert not re.search(r"[a-z]{2,} [a-z]{2,} [a-z]{2,}|default:|required|env var|\x08", body)
    assert max(map(cell_len, page.splitlines())) <= 78
    assert not re.search(r"^ *[，。；：、）]|（$|\[[默必环].?$", page, re.MULTILINE)
    assert [*sections(page).values()] == [*sections(ciuic(*path, "--help").stdout).values()]


def test_wrapped_lines_are_filled_and_aligned():
    page = ciuic("status", "--help", width=50, CIUIC_LANG="zh").stdout
    first, second = re.search(r"^(  --lang .*)\n(.*)", page, re.MULTILINE).groups()
    assert 40 < cell_len(first) <= 50
    assert first.index("输出语言") == len(second) - len(second.lstrip())


def test_a_list_of_commands_has_the_first_sentence_of_each():
    assert re.search(r"\n  set +在训练过程中修改设置。\n", ciuic("--help", CIUIC_LANG="zh").stdout)
    assert re.search(r"\n  comm +测量集合通信的带宽。\n", ciuic("bench", CIUIC_LANG="zh").output)


@pytest.mark.parametrize(
    ("line", "environment", "start"),
    [
        ("--help", {}, "Usage"),
        ("--help", {"CIUIC_LANG": "zh"}, "用法"),
        ("--help", {"LANG": "zh_CN.UTF-8"}, "用法"),
        ("--help --lang en", {"CIUIC_LANG": "zh"}, "Usage"),
        ("--lang zh --help", {}, "用法"),
        ("--lang zh status --help", {}, "用法"),
        ("status --lang=zh --help", {}, "用法"),
        ("status some-run --help --lang zh", {}, "用法"),
        ("run --nodes 2 --lang zh --help", {}, "用法"),
        ("submit --lang zh --help", {}, "用法"),
        ("bench comm --ranks 2 --lang zh --help", {}, "用法"),
        ("run --help -- train --lang zh", {}, "Usage"),
    ],
)
def test_the_language_is_chosen_as_for_other_output(line, environment, start):
    result = ciuic(*line.split(), **environment)
    assert (result.exit_code, result.stdout[: len(start)]) == (0, start)


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_a_program_keeps_its_own_help_and_lang(tmp_path, separator):
    options = ["--executor", "local", "--dry-run", "--root", tmp_path]
    result = run_ciuic("run", *options, *separator, "echo", "--help", "--lang", "zh", cwd=tmp_path)
    assert "echo --help --lang zh" in result.stdout


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("silence some-run", "缺少参数 'FOR'。"),
        ("--", "缺少命令。"),
        ("stats", "没有命令 'stats'。是否想用 'status'？"),
        ("service xyz", "没有命令 'xyz'。"),
        ("status --jsn", "没有选项 --jsn。是否想用 --json？"),
        ("--xyz", "没有选项 --xyz。"),
        ("--lang zh status", "没有选项 --lang。"),
        ("status a b", "多余的参数：b"),
        ("status --json=1", "选项 '--json' 不接受值。"),
        ("logs a --tail", "选项 '--tail' 需要一个值。"),
        ("logs a --tail x", "'--tail' 的值无效：应为整数"),
        ("simulate --days x", "'--days' 的值无效：应为数字"),
        ("supervise --ping-every 0", "'--ping-every' 的值无效：应大于或等于 1"),
        ("supervise --page-port 70000", "'--page-port'（环境变量 'CIUIC_PAGE_PORT'）的值无效：应小于或等于"),
        ("run --executor x true", "'--executor' 的值无效：'x' 不是 'local', 'slurm' 之一。"),
        ("status --watch --json", "值无效："),
    ],
)
def test_usage_errors_are_chinese(line, error):
    result = ciuic(*line.split(), CIUIC_LANG="zh")
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.splitlines()[-1].startswith(f"错误：{error}")
    assert not re.search("Usage|Try", result.stderr)
    assert ciuic(*line.replace("zh", "en").split()).stderr.splitlines()[-1].startswith("Error: ")


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_help_loads_little(lang):
    script = (
        "import atexit, sys, ciuic.cli.main\n"
        "sys.addaudithook(lambda event, args: event == 'open' and print(args[0], file=sys.stderr))\n"
        "atexit.register(lambda: print('', *sys.modules, '', file=sys.stderr))\n"
        "ciuic.cli.main.main()"
    )
    command = [sys.executable, "-P", "-c", script, "--help"]
    result = subprocess.run(
        command, env=os.environ | {"CIUIC_LANG": lang}, capture_output=True, text=True, check=True
    )
    assert max(map(cell_len, result.stdout.splitlines())) <= 80
    assert ("help.zh.toml" in result.stderr) == (lang == "zh")
    assert not re.search(r" (torch|submitit|contract\.config) ", result.stderr)


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_help_shows_placeholders_instead_of_python_types(lang):
    app = application()
    pages = "".join(ciuic(*path, "--help", app=app, CIUIC_LANG=lang).stdout for path in COMMANDS)
    assert re.findall(r"<[\w \[\]]+>|\[\[|\{[A-Z]+\}", pages) == []
    assert "--nodes N " in pages
