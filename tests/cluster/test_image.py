"""Jobs in an image on a real Slurm: with a stand-in for `apptainer` that runs them here, and in an image that is built."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciuic.config import load
from ciuic.formats.journal import events as ev
from tests.cluster.conftest import Field, beats, bodies, losses
from tests.cluster.image import APPTAINER, HERE, built, missing
from tests.install.pins import pinned
from tests.standin import expected_losses

pytestmark = pytest.mark.timeout(120)

NOTES_AND_RUNS_HERE = """#!/bin/bash
printf '%s\\n' "$@" > "{seen}/$SLURM_PROCID"
while [ "$1" != {image} ]; do shift; done
shift
exec "$@"
"""


def test_every_agent_is_started_through_the_engine(
    field: Field, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs, seen, image = tmp_path / "bin", tmp_path / "seen", "/images/ciuic.sif"
    programs.mkdir()
    seen.mkdir()
    (programs / "apptainer").write_text(NOTES_AND_RUNS_HERE.format(seen=seen, image=image))
    (programs / "apptainer").chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    field.move_root("runs")  # no mount takes a blank
    job = {"image": image, "container": "apptainer", "image_python": sys.executable, "mounts": ["/opt"]}
    run = field.submit(field.config(run={"steps": 20}, job=job))
    field.supervise()
    assert field.until_end(run) == "completed"
    assert losses(run) == expected_losses(20)
    options = [path.read_text().splitlines() for path in seen.iterdir()]
    assert len(options) == 2
    for words in options:
        assert words[0] == "exec"
        assert f"{field.root.path}:{field.root.path}" in words
        assert words[words.index("--pwd") + 1] == str(run.path)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if why := missing():
        pytest.skip(why)
    with built(tmp_path_factory.mktemp("image")) as found:
        yield found


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    program = tmp_path / "bin" / "apptainer"
    program.parent.mkdir()
    program.write_text(APPTAINER)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    return str(program)


def report(place: Path, *start: str) -> dict[str, dict[str, str]]:
    """What doctor finds, by its name; the runs would be at this place."""
    done = subprocess.run(
        [*start, "doctor", "--json", "--root", str(place)],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    return {item["id"]: item for item in json.loads(done.stdout)["findings"]}


@pytest.mark.slow
@pytest.mark.timeout(3000)
def test_the_image_is_built_and_reports_on_itself(root: Path, engine: str, tmp_path: Path) -> None:
    """Its packages are those that are pinned, RDMA's user space and the operators are there, the report is the same."""
    inside = report(
        tmp_path, engine, "exec", "--bind", f"{tmp_path}:{tmp_path}", str(root), "/opt/ciuic/bin/ciuic"
    )
    pins = pinned()
    for name in ("torch", "deepspeed", "transformers"):
        assert inside[f"packages.{name}"]["what"].partition("+")[0] == pins[name]
    for name in ("rdma", "operators", "python"):
        assert inside[f"packages.{name}"]["state"] == "ok", inside[f"packages.{name}"]
    outside = report(tmp_path, sys.executable, "-P", "-m", "ciuic")
    assert {name for name in inside.keys() ^ outside.keys() if not name.startswith("slurm.")} == set()


@pytest.mark.slow
@pytest.mark.train
@pytest.mark.timeout(3000)
def test_a_run_trains_and_recovers_inside_the_image(
    root: Path, engine: str, field: Field, tmp_path: Path
) -> None:
    """The line of the sbatch script, a real Slurm, the image's own Python, packages and operator, nothing writable in it.

    A rank is killed half-way.
    """
    assert not Path("/opt/ciuic").exists(), "what runs is what is in the image"
    field.move_root("runs")
    settings = {
        "run.steps": 20, "job.spare_nodes": 0, "job.image": root, "job.container": "apptainer",
        "checkpoint.interval_steps": 5, "data.evaluate_interval_steps": 0, "supervisor.tick_s": 0.2,
        "supervisor.queue_s": 1.0, "deepspeed.offload_optimizer": "true", "alerts.wecom.base_url": field.robot.url,
    }  # fmt: skip
    recipe = HERE / "configs" / "tiny-slurm.toml"
    run = field.submit(load(recipe, [f"{key}={value}" for key, value in settings.items()]))
    field.supervise()
    field.until_event(run, ev.CheckpointSeen, 180)
    os.kill(next(worker.pid for beat in beats(run) for worker in beat.workers), signal.SIGKILL)
    assert field.until_end(run, 180) == "completed"
    assert list(losses(run)) == list(range(1, 21))
    assert bodies(run, ev.Recovered)
