"""ciuic installed without a checkout, and used in a project that has modules of the same names."""

import json
import signal
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from ciuic.agent.workers.progress_records import hook_directory
from ciuic.formats.layout import Root
from ciuic.formats.protocol.heartbeat import read_beat
from ciuic.formats.protocol.metrics import merged
from ciuic.slurm import local_jobs
from ciuic.system.installation import EXTRAS
from tests.end_to_end.small import SMALL
from tests.install.environment import CHECKOUT, Environment, build, copy_source, run
from tests.sources import ROOTS
from tests.stored.releases import PACKAGES
from tests.waiting import wait_for

SCRIPT = """
import importlib.util, json, os, time
import ciuic_progress as progress
import contract, slurm, supervisor, trainer

page, stop = progress.page_from_environment(), progress.StopFlag.listen()
page.mark(step=7, phase=progress.Phase.FORWARD)
while not stop.requested:
    time.sleep(0.02)
with open("seen.json", "w") as file:
    owners = [module.OWNER for module in (contract, slurm, supervisor, trainer)]
    json.dump([owners, os.environ["PYTHONPATH"], bool(importlib.util.find_spec("ciuic"))], file)
raise SystemExit(progress.ExitCode.SAVED)
"""


def plant(project, *patterns):
    for path in (project / pattern.format(package) for package in PACKAGES for pattern in patterns):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("OWNER = 'project'\n")
    return {"cwd": project, "PYTHONPATH": str(project)}


def submit(installed, project, *settings):
    output = installed.ciuic(
        "submit", "ciuic.toml", *(f"--set={item}" for item in settings), **project
    ).stdout
    return Root(path=project["cwd"] / "runs").run(output.split()[-1])


def test_the_wheel_holds_every_file_of_the_packages_under_three_names(wheel):
    roots = [wheel.parents[1] / root for root in ROOTS]
    files = {path.relative_to(root) for root in roots for path in root.rglob("*") if path.is_file()}
    with zipfile.ZipFile(wheel) as archive:
        packed = set(map(Path, archive.namelist()))
    code = {path for path in packed if not path.parts[0].endswith((".dist-info", ".data"))}
    assert code == {path for path in files if path.parts[0].startswith("ciuic")}
    assert {Path(path.parts[0]).stem for path in code} == {"ciuic", "ciuic_hook", "ciuic_progress"}
    assert {path.name for path in files - code} - {"README.md"} <= {path.name for path in packed - code}


@pytest.mark.slow
@pytest.mark.parametrize("installation", ["wheel", "editable"])
def test_mypy_finds_the_types_of_the_api(installed, tmp_path, installation):
    (tmp_path / "use.py").write_text(
        "from pathlib import Path\nfrom ciuic.api import load\nfrom ciuic_progress import StopFlag\n"
        "reveal_type(load(Path()).job)\nreveal_type(StopFlag.listen())\n"
    )
    python = installed.python if installation == "wheel" else sys.executable
    done = run(
        sys.executable, "-Pm", "mypy", "--strict", "--python-executable", python, "use.py", cwd=tmp_path
    )
    assert "ciuic.config.sections.job.Job" in done.stdout
    assert "ciuic_progress.StopFlag" in done.stdout


@pytest.mark.train
def test_the_starter_recipe_trains_beside_colliding_packages(installed, corpus, tmp_path):
    project, before = plant(tmp_path, "{}/__init__.py", "ciuic_progress.py"), installed.files()
    (tmp_path / "sitecustomize.py").write_text(
        "import sys, slurm\nif 'ciuic.trainer.preload' in sys.orig_argv: open('site-reached', 'w').close()\n"
    )
    (tmp_path / "data").mkdir()
    (tmp_path / "data/stdlib").symlink_to(corpus)
    installed.ciuic("init", **project)
    trained = submit(installed, project, *SMALL, "run.steps=3", "schedule.warmup=1")
    wait_for(lambda: not local_jobs.find(trained, 1), 250, every_s=0.5)
    assert list(merged(trained)) == [1, 2, 3]
    assert (trained.path / "site-reached").exists()
    assert installed.files() == before


def test_a_script_without_ciuic_gets_its_own_modules_and_reports_progress(installed, tmp_path):
    project = plant(tmp_path, "{}.py")
    (tmp_path / "train.py").write_text(SCRIPT)
    installed.ciuic("init", "--command", f"{Path(sys.executable).resolve()} -S train.py", **project)
    started = submit(installed, project, "monitor.beat_s=0.2")

    def steps():
        beats = filter(None, map(read_beat, started.attempt(1).beats.glob("*")))
        return [worker.step for beat in beats for worker in beat.workers]

    wait_for(lambda: 7 in steps())
    (agent,) = (found for found in local_jobs.find(started, 1) if found.role is local_jobs.Role.AGENT)
    local_jobs.end(started, 1, agent, signal.SIGUSR1)
    wait_for(lambda: not local_jobs.find(started, 1), every_s=0.2)
    owners, path, has_ciuic = json.loads((tmp_path / "seen.json").read_text())
    assert (owners, has_ciuic) == (["project"] * 4, False)
    assert path == f"{hook_directory(started, 1)}:{tmp_path}"


@pytest.mark.parametrize("found_by", ["init", "PYTHONPATH"])
def test_python_m_trainer_runs_the_projects_package(installed, tmp_path, found_by):
    (tmp_path / "trainer").mkdir()
    (tmp_path / "trainer/__main__.py").write_text("open('ran', 'w').close()")
    project = {"cwd": tmp_path}
    if found_by == "init":
        installed.ciuic("init", "--command", "python -m trainer", **project)
    else:
        (tmp_path / "ciuic.toml").write_text('run.steps = 1\njob.command = ["python", "-m", "trainer"]')
        project["PYTHONPATH"] = "."
    started = submit(installed, project)
    wait_for(lambda: not local_jobs.find(started, 1), every_s=0.2)
    assert ((tmp_path if found_by == "init" else started.path) / "ran").exists()


@pytest.mark.parametrize("pattern", ["{}.py", "{}/__init__.py"])
def test_a_project_keeps_its_modules_even_at_the_end_of_the_path(installed, tmp_path, pattern):
    plant(tmp_path, pattern)
    script = (
        f"import sys; sys.path.append({str(tmp_path)!r}); finders = list(sys.meta_path); import ciuic.api\n"
    )
    script += "".join(f"from {name} import OWNER; print(OWNER)\n" for name in PACKAGES)
    done = run(installed.python, "-Pc", script + "assert sys.meta_path == finders", env=installed.variables)
    assert done.stdout.split() == ["project"] * len(PACKAGES)


def test_the_command_ignores_a_checkout_in_the_project(installed, tmp_path):
    copy_source(tmp_path / "ciuic")
    version = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["version"]
    assert installed.ciuic("--version", cwd=tmp_path, PYTHONPATH=str(tmp_path)).stdout == f"ciuic {version}\n"


def test_bash_completes_commands(installed, tmp_path):
    script = """
        ciuic --install-completion >/dev/null; . ~/.bashrc
        COMP_WORDS=(ciuic service un) COMP_CWORD=2; _ciuic_completion ciuic; echo "${COMPREPLY[@]}"
    """
    assert run("bash", "-c", script, cwd=tmp_path, env=installed.variables).stdout == "uninstall\n"


@pytest.fixture(scope="module")
def base(wheel, tmp_path_factory):
    """No extras."""
    return Environment(tmp_path_factory.mktemp("base"), wheel, without=EXTRAS)


@pytest.mark.parametrize(
    ("command", "extra", "code"),
    [
        ("demo --lang zh", "train", 78),
        ("init other.toml", "train", 0),
        ("submit ciuic.toml", "train", 78),
        ("check ciuic.toml", "train", 0),
        ("check mirror.toml", "s3", 0),
        ("export some-run", "train", 78),
        ("bench comm", "train", 78),
        ("bench read data", "train", 78),
        ("trainer fit ciuic.toml", "train", 78),
        ("trainer build-ops", "train", 78),
        ("trainer prepare-data data --stdlib", "train", 78),
    ],
)
def test_a_missing_extra_is_one_line_with_the_command(base, corpus, tmp_path, command, extra, code):
    (tmp_path / "ciuic.toml").write_text(f'run.steps = 200\ndata.path = "{corpus}"\n')
    (tmp_path / "mirror.toml").write_text(
        'run.steps = 1\njob.command = ["true"]\nmetadata.labels."ciuic.io/checkpoint-path" = "s3://bucket/runs"\n'
    )
    (line,) = base.ciuic(*command.split(), cwd=tmp_path, code=code).stderr.splitlines()
    assert line.endswith(f"{base.python} -m pip install 'ciuic[{extra}]'")
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(1000)
@pytest.mark.parametrize("origin", ["wheel", "git"])
def test_the_demo_and_an_export(origin, wheel, tmp_path):
    requirement = wheel if origin == "wheel" else f"git+{CHECKOUT.as_uri()}"
    installed = Environment(tmp_path, requirement)
    project, before = plant(tmp_path / "my project", "{}.py"), installed.files()
    shown = installed.ciuic("demo", **project).stdout
    assert shown.count("recovered: step") == 2
    assert "from memory" in shown
    installed.ciuic("export", "demo", "--root", "runs/demo", "--out", "model", **project)
    assert (project["cwd"] / "model/config.json").exists()
    assert installed.files() == before


@pytest.mark.slow
def test_the_sdist_installs_the_same_files(installed, tmp_path):
    other = Environment(tmp_path, build("sdist", copy_source(tmp_path / "source")))
    names = [{path.relative_to(one.prefix) for path in one.files()} for one in (installed, other)]
    assert names[0] == names[1]
    assert {"LICENSE", "THIRD-PARTY.md"} <= {path.name for path in names[1]}
    other.ciuic("init", "--executor", "slurm", cwd=tmp_path)
    assert "#SBATCH" in other.ciuic("submit", "--dry-run", "ciuic.toml", cwd=tmp_path).stdout
    log = CHECKOUT / "tests/data/logs/accelerate-oom.log"
    assert "gpu-oom" in other.ciuic("diagnose", log, "--json", cwd=tmp_path).stdout
