"""`ciuic init`, `ciuic service` and what they build on."""

import ast
import os
import re
import signal
import sys
import tomllib

import pytest

from ciuic.config import load
from ciuic.formats.layout import Root
from ciuic.messages import code_of
from ciuic.supervisor.demo import scenario
from ciuic.supervisor.demo.display import Display
from ciuic.supervisor.demo.scenario import write_recipe
from ciuic.supervisor.demo.starter import DemoError
from ciuic.supervisor.service import unit
from ciuic.system.installation import missing_extra, operators_directory
from tests.commands import run_ciuic
from tests.install.environment import CHECKOUT, run
from tests.matrix import cases
from tests.stored.releases import PACKAGES
from tests.supervisor.view.stored import finish, stored_run


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_init_keeps_the_command_and_overwrites_nothing(tmp_path, lang):
    recipe = tmp_path / "new/ciuic.toml"
    done = run_ciuic("init", "new", "--lang", lang, "--command", """echo '{a} "b" \\ 训练'""", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert load(recipe).job.command == ["echo", '{a} "b" \\ 训练']
    before = recipe.read_bytes()
    again = run_ciuic("init", cwd=recipe.parent)
    assert (again.returncode, len(again.stderr.splitlines())) == (1, 1)
    assert [path.read_bytes() for path in recipe.parent.iterdir()] == [before]


@pytest.mark.parametrize("command", ["init", "demo --root", "service install --destdir stage --root"])
def test_an_unknown_home_directory_is_one_line(tmp_path, command):
    done = run_ciuic(*command.split(), "~no-such-user/runs", cwd=tmp_path)
    assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr


def test_the_demo_reports_the_effective_training_time_that_explain_shows(tmp_path, capsys):
    finish(stored := stored_run(Root(path=tmp_path)), "completed")
    Display("en").summary(stored, [], [], [], seconds=500)
    (figure,) = re.findall(r"effective training time: \S+%", capsys.readouterr().out)
    assert figure in run_ciuic("explain", stored.run_id, "--root", tmp_path, "--lang", "en").stdout


def test_the_demo_runs_the_recipe_of_the_checkout(tmp_path):
    expected = tomllib.loads((CHECKOUT / "configs/tiny-local.toml").read_text())
    expected["data"]["path"] = "data/stdlib"
    assert tomllib.loads(write_recipe(tmp_path).read_text()) == expected


@pytest.mark.parametrize("lang", ["en", "zh"])
def test_the_demo_alerts_in_its_language_and_ignores_the_real_supervisors_settings(
    tmp_path, monkeypatch, lang
):
    def submit(arguments, environment):
        assert f"--set=alerts.wecom.language={lang}" in arguments
        assert not environment.keys() & variables
        raise DemoError

    variables = {"CIUIC_PING_URL", "CIUIC_METRICS_PORT", "CIUIC_PAGE_PORT"}
    for name in variables:
        monkeypatch.setenv(name, "set")
    monkeypatch.setattr(scenario, "run_ciuic", submit)
    monkeypatch.setattr(scenario, "_prepare_data", lambda *_: None)
    with pytest.raises(DemoError):
        scenario.tell_the_story(write_recipe(tmp_path), tmp_path, Display(lang))


@pytest.mark.parametrize("number", cases([signal.SIGTERM, signal.SIGHUP], default=[signal.SIGHUP]))
def test_a_terminated_demo_runs_its_cleanup(tmp_path, number):
    script = f"""
import signal, ciuic.cli.main
from ciuic.supervisor.demo import scenario
def tell_the_story(*_):
    try:
        signal.raise_signal({number:d})
    finally:
        print("cleanup")
signal.signal({number:d}, signal.SIG_DFL)
scenario.tell_the_story = tell_the_story
ciuic.cli.main.main()
"""
    assert run(sys.executable, "-Pc", script, "demo", cwd=tmp_path, code=128 + number).stdout == "cleanup\n"


@pytest.fixture
def systemctl(tmp_path, monkeypatch):
    """The log of a mock, which is the only program on PATH."""
    (tmp_path / "systemctl").write_text('#!/bin/sh\necho "$@" >>"$0.log"\nexit ${STATUS:-0}\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(unit, "_BOOTED", tmp_path)
    return tmp_path / "systemctl.log"


def test_a_unit_is_removed_only_after_the_service_has_stopped(systemctl, tmp_path, monkeypatch):
    service = unit.Unit(system=False, prefix=tmp_path, destdir=None)
    service.install(tmp_path, "")
    monkeypatch.setenv("STATUS", "1")
    with pytest.raises(unit.UnitError):
        service.uninstall()
    assert service.path.exists()
    monkeypatch.setenv("STATUS", "0")
    service.uninstall()
    assert not service.path.exists()
    reload, disable = "--user daemon-reload", "--user disable --now ciuic-supervisor"
    assert systemctl.read_text().splitlines() == [reload, disable, disable, reload]


@pytest.mark.parametrize(
    ("system", "root", "run_as", "code"),
    [
        (False, "missing", "", "unit.no_root"),
        (False, "100%", "", "unit.special_characters"),
        (False, "", "trainer", "unit.run_as_needs_system"),
        (True, "", "two\nlines", "unit.special_characters"),
        (True, "", "", "unit.which_user"),
    ],
)
@pytest.mark.usefixtures("systemctl")
def test_a_unit_that_would_not_work_is_not_written(tmp_path, monkeypatch, *, system, root, run_as, code):
    monkeypatch.setenv("SUDO_USER", "root")
    service = unit.Unit(system=system, prefix=tmp_path, destdir=tmp_path if system else None)
    with pytest.raises(unit.UnitError) as raised:
        service.install(tmp_path / root, run_as)
    assert code_of(str(raised.value)) == code
    assert not service.path.exists()


def test_operators_go_to_the_home_directory_if_the_environment_is_not_writable(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "venv"))
    assert operators_directory().is_relative_to(tmp_path / "home")
    (tmp_path / "venv").mkdir()
    assert operators_directory() == tmp_path / "venv/share/ciuic/torch_extensions"


def test_build_ops_names_a_missing_compiler(tmp_path):
    done = run_ciuic("trainer", "build-ops", env={**os.environ, "CXX": str(tmp_path / "none")})
    assert done.returncode == 1
    assert "g++" in done.stderr


def test_a_package_that_the_site_provides_is_not_missing(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    assert code_of(missing_extra("obstore")) == "install.missing_extra"
    (tmp_path / "obstore.py").touch()
    assert missing_extra("obstore", search=[str(tmp_path)]) == ""


def test_child_processes_are_started_through_module_command():
    paths = [path for package in PACKAGES for path in (CHECKOUT / package).rglob("*.py")]
    direct = re.compile(r'sys\.executable,\s*("-P",\s*)?"-[mc]"(?!, "pip")')
    assert [path for path in paths if direct.search(path.read_text())] == []


def imported(nodes):
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (item.name.split(".")[0] for item in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.split(".")[0]


def outside_functions(node):
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef):
            yield child
            yield from outside_functions(child)


def test_code_in_users_environments_needs_only_the_standard_library_of_python_3_9():
    """A function may import a framework that the program uses itself."""
    allowed = (sys.stdlib_module_names - {"tomllib"}) | {"ciuic_hook", "ciuic_progress"}
    for path in [CHECKOUT / "src/ciuic_progress.py", *(CHECKOUT / "src/ciuic_hook").rglob("*.py")]:
        module = ast.parse(path.read_text(), feature_version=(3, 9))
        assert not set(imported(outside_functions(module))) - allowed, path
        assert not set(imported(ast.walk(module))) - allowed - {"torch", "transformers"}, path
