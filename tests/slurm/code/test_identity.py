"""Which edits between two starts count as edited code, and which do not."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.agent.command.progress_module import install_hook, with_hook
from ciuic.agent.workers.code_recorder import CodeRecorder
from ciuic.config import RunConfig
from ciuic.config.sections.job import Job
from ciuic.formats.layout import RunDir
from ciuic.formats.protocol.code import read_code
from ciuic.slurm.code import fingerprint, identity
from ciuic.slurm.code.identity import image_of, named_files, record_image, trainer_files
from ciuic.slurm.sbatch.stored import script_copy
from ciuic_hook.shared.sources import log_path
from tests.waiting import wait_for


class Project:
    """The first node's agent, and real processes under the hook."""

    def __init__(self, folder: Path) -> None:
        self.path, self.run, self.hook = folder / "my project", RunDir(path=folder / "r"), folder / "hook"
        self.run.attempt(1).path.mkdir(parents=True)
        install_hook(self.hook)
        self.told: list[str] = []
        self.generation = 0

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_text(text)

    def edit(self, *names: str) -> None:
        self.write({name: (self.path / name).read_text() + "\n# edited\n" for name in names})

    def job(self, *command: str, observe_only=False, **job) -> None:
        """A new agent."""
        settings = {"command": list(command), "workdir": str(self.path), **job}
        self.config = RunConfig.model_validate(
            {"job": settings, "supervisor": {"observe_only": observe_only}}
        )
        self.recorder = CodeRecorder(self.run, 1, self.config, self.told.append)

    def edited(self) -> set[str]:
        self.generation += 1
        wait_for(lambda: self.recorder.check(self.generation, {"PATH": os.defpath}))
        return set(self.recorder.edited)

    def start(self, *, runs: bool = True) -> None:
        assert self.edited() == set()
        self.recorder.start(Path(log_path(str(self.hook), "n")), leads=True)
        if runs:
            path = f"{Path(sys.executable).parent}:{os.defpath}"
            variables = with_hook(self.hook, {"PATH": path, "CIUIC_RANKS": "/none", "CIUIC_NODE": "n"})
            done = subprocess.run(
                self.config.job.command, cwd=self.path, env=variables, capture_output=True, check=False
            )
            assert (done.returncode, done.stderr) == (0, b"")
        self.recorder.finish()


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


NAMED = {
    "configuration": (
        ["python", "t.py", "--config=a.yaml", "--deepspeed", "ds.json", "@more.txt", "--log_config", "l.ini"],
        {"t.py": "", "a.yaml": "base: b.yaml", "b.yaml": "", "ds.json": "{}", "more.txt": "", "l.ini": ""},
    ),
    "wrapper": (
        ["./go"],
        {
            "go": '#!/bin/bash\nsource env.sh\nC="${C:-c}"\nexec bash scripts/in.sh --config $C/a.yaml',
            "env.sh": "",
            "c/a.yaml": "",
            "scripts/in.sh": 'HERE="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"\npython "$HERE"/../x/t.py',
            "x/t.py": "",
        },
    ),
    "shell text": (["bash", "-c", "cd sub && python t.py"], {"sub/t.py": ""}),
    "unknown variable": (["sh", "go.sh"], {"go.sh": "cd $SOMEWHERE\npython ${ROOT}/x/t.py", "x/t.py": ""}),
    "image": (["apptainer", "exec", "e.sif", "python", "t.py"], {"e.sif": "", "t.py": ""}),
}
IMPORTED = {
    "script": (["python", "t.py"], {"t.py": "import json, a\nfrom p import r", "a.py": "", "p/r.py": ""}),
    "package": (
        ["python", "-m", "p"],
        {"p/__init__.py": "", "p/__main__.py": "from . import u", "p/u.py": ""},
    ),
    "computed": (["python", "t.py"], {"t.py": "__import__('nets.' + 'a')", "nets/a.py": ""}),
    "subprocess": (["python", "t.py"], {"t.py": "import os\nos.system('python stage.py')", "stage.py": ""}),
}


@pytest.mark.parametrize("case", [*NAMED, *IMPORTED])
def test_each_file_that_is_named_or_imported_counts_by_its_content(project, case):
    command, files = (NAMED | IMPORTED)[case]
    project.write(files)
    project.job(*command)
    project.start(runs=case in IMPORTED)
    project.edit(*files)
    assert project.edited() == set(files)
    project.write(files)
    project.start(runs=False)  # a start that fails before its imports forgets none
    project.job(*command)
    project.edit(*files)
    assert project.edited() == set(files)


def test_other_files_do_not_count(project):
    others = {"plots.py": "", "next.yaml": "", "data.jsonl": "", "lib/site-packages/q.py": ""}
    program = (
        "import sys\nsys.path.append('lib/site-packages')\nimport q, gone\ndef plot():\n    import plots"
    )
    project.write({"t.py": program, "gone.py": "", **others})
    project.job("python", "t.py", "data.jsonl")
    project.start()
    project.edit(*others)
    (project.path / "gone.py").unlink()
    assert (project.edited(), len(read_code(project.run))) == (set(), 2)


WRITER = """
import os, time
from pathlib import Path
now = str(time.time_ns())
with open("samples.json", "r+") as file:
    file.write(file.read() + now)
Path("x").write_text(Path("used.yaml").read_text() + now)
os.replace("x", "used.yaml")
Path("made.py").write_text(now)
import made
Path("ports.yaml").read_text()
"""


def test_what_the_job_writes_does_not_count(project):
    script = (
        "sed -i s/$/$$/ ports.yaml; date > ds.json; python t.py samples.json used.yaml ports.yaml ds.json"
    )
    names = ["samples.json", "used.yaml", "ports.yaml", "ds.json", "made.py"]
    project.write({"go.sh": script, "t.py": WRITER, **dict.fromkeys(names, "0")})
    for _ in range(2):
        project.job("sh", "go.sh")
        project.start()
        project.start()
    project.edit("samples.json", "used.yaml", "ds.json", "made.py", "t.py")  # as its later writes would
    assert project.edited() == {"t.py"}


def test_a_program_that_edits_its_own_source_has_edited_code(project):
    project.write({"t.py": ""})
    project.job("python", "t.py")
    project.start()
    with Path(log_path(str(project.hook), "n")).open("a") as log:
        log.write(f"w{project.path}/t.py\0")
    project.edit("t.py")
    assert project.edited() == {"t.py"}


def test_a_link_that_points_elsewhere_is_an_edit(project):
    project.write({"t.py": "open('now.yaml').close()", "a.yaml": "1", "b.yaml": "2"})
    (link := project.path / "now.yaml").symlink_to("a.yaml")
    project.job("python", "t.py", "now.yaml")
    project.start()
    link.unlink()
    link.symlink_to("b.yaml")
    assert project.edited() == {"now.yaml"}


def test_a_run_that_is_only_observed_is_not_held(project):
    project.write({"t.py": ""})
    project.job("python", "t.py", observe_only=True)
    project.start()
    project.edit("t.py")
    assert project.edited() == set()


def test_setup_lines_and_the_stored_copy_of_an_sbatch_script_are_followed(project):
    project.write({"job.sbatch": "#!/bin/bash\n#SBATCH -N 1\nsrun python t.py", "t.py": "", "setup.sh": ""})
    script_copy(project.run).parent.mkdir()
    shutil.copy(project.path / "job.sbatch", script_copy(project.run))
    project.job("/bin/bash", "/proc/1/fd/3", script=str(project.path / "job.sbatch"), setup=[". setup.sh"])
    project.start(runs=False)
    project.edit("job.sbatch", "t.py", "setup.sh")
    assert project.edited() == {"t.py", "setup.sh"}


def test_an_image_is_sampled_and_known_to_an_agent_that_cannot_see_it(project, tmp_path):
    image = tmp_path / "e.sif"
    job = Job(image=str(image))
    with image.open("wb") as file:
        file.truncate(1 << 40)
    record_image(project.run, 1, job)
    first = image_of(project.run, 1, job)
    with image.open("r+b") as file:
        file.write(b"rebuilt")
    assert image_of(project.run, 1, job) != first
    image.unlink()
    assert list(first) == [str(image)]
    assert image_of(project.run, 1, job) == first


def test_the_built_in_trainer_is_edited_in_place_but_not_by_an_installation_beside_it(project, monkeypatch):
    def files_of(installation):
        monkeypatch.setattr(
            identity, "trainer_sources", lambda: {"loop.py": project.path / installation / "loop.py"}
        )
        return trainer_files()

    project.write({"old/loop.py": "", "new/loop.py": "new"})
    code, first = identity.Code(), files_of("old")
    assert code.compare(first, files_of("new")) == []
    project.edit("old/loop.py")
    assert code.compare(first, files_of("old")) == [str(project.path / "old/loop.py")]


def test_the_built_in_trainers_code_is_found_in_every_source_root():
    names = {Path(name).parts[-2:] for name in trainer_files()}
    assert {
        ("trainer", "loop.py"),
        ("config", "schedule.py"),
        ("data", "sampling.py"),
        ("replicas", "data_sources.py"),
        ("snapshots", "writer.py"),
    } <= names
    assert ("service", "daemon.py") not in names


def test_the_search_is_bounded_and_survives_odd_files(project, monkeypatch):
    monkeypatch.setattr(fingerprint, "MAX_FILES", 20)
    many = {f"m{number}.py": "" for number in range(50)}
    project.write({"go.sh": '"' * 50_000 + "$(dirname " * 5000 + "\n" + " ".join(many), **many})
    os.mkfifo(project.path / "pipe.yaml")
    (project.path / "loop.py").symlink_to("loop.py")
    project.job("sh", "go.sh", "pipe.yaml", "loop.py", "x" * 900, "~nobody-here/a.py")
    assert len(named_files(project.run, project.config.job, {})) == 20


def test_a_record_that_cannot_be_read_is_only_logged(project):
    project.write({"t.py": ""})
    project.run.code.write_text("{")
    project.job("python", "t.py")
    project.start()
    assert [message.code for message in project.told] == ["code.unrecorded"]
    assert list(read_code(project.run)) == [str(project.path / "t.py")]
