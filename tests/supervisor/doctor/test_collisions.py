"""Other distributions that use the name of one of ciuic's packages."""

import shutil
import subprocess
import sys
from importlib.metadata import PathDistribution
from pathlib import Path

import pytest

from contract.installation import HOME
from supervisor.doctor.collisions import check_collisions
from supervisor.doctor.finding import State
from tests.stored.releases import PACKAGES


def install(site: Path, name: str, listing: bytes, file: str = "RECORD") -> PathDistribution:
    info = site / f"{name}-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: 1.0\n")
    (info / file).write_bytes(listing)
    return PathDistribution(info)


@pytest.mark.parametrize("package", PACKAGES)
def test_a_distribution_that_wrote_into_a_package_is_named(tmp_path, package) -> None:
    damaged = install(tmp_path, "damaged", b"\xff")
    other = install(tmp_path, "other", f'\n"{package}/a,b.py",,\n'.encode())
    found = check_collisions([damaged, other, other], tmp_path)
    assert (found.state, found.what.code) == (State.FAIL, "doctor.collision")
    assert found.what.args == {"name": "other", "paths": str(tmp_path / package)}
    assert found.fix.args["command"].endswith(" other ciuic")


def test_our_own_files_and_similar_names_are_no_collision(tmp_path) -> None:
    ours = install(tmp_path, "ciuic", b"trainer/__init__.py,,")
    other = install(tmp_path, "other", b"other/trainer/a.py,,\ntrainers/a.py,,\n../../bin/supervisor,,")
    assert check_collisions([ours, other], tmp_path).state is State.OK


def test_a_namesake_in_another_directory_is_a_warning(tmp_path) -> None:
    found = check_collisions([install(tmp_path / "system", "egg", b"slurm\n", "top_level.txt")], tmp_path)
    assert (found.state, found.what.code) == (State.WARN, "doctor.namesake")


def test_the_probe_runs_although_every_init_file_was_overwritten(tmp_path) -> None:
    shutil.copy(HOME / "ciuic_bootstrap.py", tmp_path)
    shutil.copy(HOME / "ciuic_progress.py", tmp_path)
    for package in PACKAGES:
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise ImportError('foreign')\n")
        for path in (HOME / package).iterdir():
            if not path.name.startswith("__"):
                (tmp_path / package / path.name).symlink_to(path)
    install(tmp_path, "other", b"trainer/__init__.py,,")
    command = [sys.executable, tmp_path / "ciuic_bootstrap.py", "-m", "supervisor.doctor", "packages", "", ""]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, env={"PYTHONPATH": str(tmp_path)}
    )
    assert '"what_code": "doctor.collision"' in done.stdout, done.stderr
