"""The image's recipe and its job, as far as they can be looked at without a container engine."""

import fnmatch
import re
import subprocess
from pathlib import Path

import pytest

from ciuic.cli.launch.recipe_warnings import doubts
from ciuic.config import ConfigError, RunConfig, parse
from ciuic.formats.layout import RunDir
from ciuic.slurm.submission.container import inside
from ciuic.slurm.submission.create import submission_problems
from ciuic.slurm.submission.request import build_request
from ciuic.supervisor.doctor.container import judge_unpacking, probe_container

HERE = Path(__file__).resolve().parents[3]
RECIPE = (HERE / "image" / "Dockerfile").read_text()
RUN = RunDir(path=Path("/shared/runs/t"))


def config(**job) -> RunConfig:
    job = {"executor": "slurm", "command": ["x"], "image": "/i.sqsh", **job}
    sections = {"run": {"name": "t", "steps": 1}, "job": job, "data": {"path": "/shared/data"}}
    return parse(sections, source="t", bases=())


def test_what_is_copied_is_there_and_not_ignored() -> None:
    let_through = [
        line[1:] for line in (HERE / ".dockerignore").read_text().splitlines() if line.startswith("!")
    ]
    copied = [name for line in re.findall(r"^COPY (.+)$", RECIPE, re.MULTILINE) for name in line.split()[:-1]]
    assert copied
    for name in copied:
        assert (HERE / name).exists()
        assert any(fnmatch.fnmatch(name, pattern) for pattern in let_through), name


def test_nothing_of_this_machine_and_no_index_address() -> None:
    assert not re.search(r"https?://|--index-url|--trusted-host", RECIPE)
    assert str(HERE) not in RECIPE


def test_the_image_has_python_where_the_job_looks_for_it() -> None:
    assert f"{Path(RunConfig().job.image_python).parents[1]}" == "/opt/ciuic"
    assert "python3 -m venv /opt/ciuic" in RECIPE
    assert "TORCH_EXTENSIONS_DIR=/opt/ciuic/share/ciuic/torch_extensions" in RECIPE


def test_paths_of_the_node_do_not_go_inside() -> None:
    assert {"PATH", "SLURM_CONF"} <= set(build_request(RUN, config(), 1).export)
    assert not {"LD_LIBRARY_PATH", "VIRTUAL_ENV"} & set(build_request(RUN, config(), 1).export)
    assert "VIRTUAL_ENV" in build_request(RUN, config(image=""), 1).export


def test_what_the_container_sees() -> None:
    assert inside(config(), Path("/shared/runs")) == ["/shared/runs", "/shared/data"]
    request = build_request(RUN, config(mounts=["/scratch", "/a:/b"]), 1)
    (mounts,) = [option for option in request.container if option.startswith("--container-mounts=")]
    assert mounts.endswith("/shared/data:/shared/data,/scratch:/scratch,/a:/b")
    assert build_request(RUN, config(image=""), 1).container == ()


@pytest.mark.parametrize("job", [{"executor": "local"}, {"mounts": ["relative"]}, {"mounts": ["/a,/b"]}])
def test_what_is_refused(job: dict) -> None:
    with pytest.raises(ConfigError):
        config(**job)


@pytest.mark.parametrize(("runtime", "name"), [("apptainer", "a.sif"), ("pyxis", "a.sqsh")])
def test_a_relative_image_is_found_beside_the_recipe(tmp_path: Path, runtime: str, name: str) -> None:
    (tmp_path / name).touch()
    job = {"executor": "slurm", "command": ["x"], "image": name, "container": runtime}
    found = parse({"run": {"name": "t", "steps": 1}, "job": job}, source="t", bases=(tmp_path,))
    assert found.job.image == str(tmp_path / name)


def test_a_relative_image_that_is_missing_is_refused_unless_it_may_be_in_a_registry() -> None:
    with pytest.raises(ConfigError, match=r"job\.image.*no file nope\.sif"):
        config(image="nope.sif", container="apptainer")
    assert config(image="docker://ubuntu", container="apptainer").job.image == "docker://ubuntu"
    assert config(image="ubuntu").job.image == "ubuntu"


@pytest.mark.parametrize(
    ("job", "row", "words"),
    [
        ({}, "container.image", "/i.sqsh does not exist"),
        ({"image": "/i.sif"}, "container.runtime", 'set container = "apptainer"'),
        ({"container": "apptainer"}, "container.runtime", "apptainer is not on PATH"),
        ({"mounts": ["/nowhere:/b"]}, "container.mounts", "/nowhere does not exist"),
    ],
)
def test_check_and_doctor_warn_of_what_is_missing(job: dict, row: str, words: str, monkeypatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert any(words in text for text in doubts(config(**job)))
    assert words in {finding.id: finding.what for finding in probe_container(config(**job))}[row]


@pytest.mark.parametrize(
    ("cluster", "unpacks"),
    [
        ({"ProctrackType": "proctrack/linuxproc"}, True),
        ({"ProctrackType": "proctrack/cgroup", "SignalChildrenProcesses": "yes"}, True),
        ({"ProctrackType": "proctrack/cgroup", "SignalChildrenProcesses": "no"}, False),
    ],
)
def test_an_image_is_unpacked_only_where_signals_would_end_its_mount(cluster: dict, unpacks: bool) -> None:
    recipe = config(container="apptainer")
    shown = "\n".join(f"{name:24}= {value}" for name, value in cluster.items())
    lines = [
        f"scontrol() {{ echo '{shown}'; }}",
        *build_request(RUN, recipe, 1).setup,
        'echo "$APPTAINER_UNSQUASH"',
    ]
    for chosen, expected in (("", "1" * unpacks), ("0", "0")):
        script = "\n".join([f"APPTAINER_UNSQUASH={chosen}", *lines])
        assert subprocess.check_output(["bash", "-c", script], text=True).strip() == expected
    assert len(judge_unpacking(cluster, recipe)) == unpacks


def test_a_path_that_no_mount_takes_is_refused_before_the_job() -> None:
    (problem,) = submission_problems(config(), Path("/shared/my runs"))
    assert problem.where == "job.image"
