"""The stored archives and schemas are those of the released commits."""

import os
import shutil
import subprocess
import sys
import tarfile
from io import BytesIO

import pytest

from tests.stored.installation import source
from tests.stored.releases import CHECKOUT, LATEST, RELEASED, RELEASES


def contents(archive):
    with tarfile.open(fileobj=BytesIO(archive)) as tar:
        return {item.name: tar.extractfile(item).read() for item in tar if item.isfile()}


@pytest.mark.parametrize(("release", "commit"), RELEASES.items())
def test_the_archive_equals_the_commit(release, commit):
    stored = contents(source(release))
    paths = {name.split("/")[0] for name in stored} - {"tests"} | {"tests/standin.py"}
    done = subprocess.run(
        ["git", "-C", CHECKOUT, "archive", commit, *paths], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip(f"commit {commit} is not in this clone")
    assert stored == contents(done.stdout)


def test_the_stored_schemas_equal_those_in_the_archive():
    archive = contents(source(LATEST))
    folder = RELEASED / f"schemas-{LATEST}"
    assert {f"supervisor/schemas/{path.name}": path.read_bytes() for path in folder.iterdir()} == {
        name: content for name, content in archive.items() if name.startswith("supervisor/schemas/")
    }


@pytest.mark.parametrize("hook", ["1", "0"])
def test_the_command_works_in_a_job_of_the_latest_release(tmp_path, hook):
    for name, content in contents(source(LATEST)).items():
        if name.startswith(("ciuic_hook/", "ciuic_progress")):
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(content)
    shutil.copy(tmp_path / "ciuic_hook/chain.py", tmp_path / "sitecustomize.py")
    job = {"PYTHONPATH": str(tmp_path), "CIUIC_RANKS": str(tmp_path), "CIUIC_NODE": "n", "CIUIC_HOOK": hook}
    for module in (["ciuic"], ["ciuic.entry", "ciuic"]):
        command = [sys.executable, "-P", "-m", *module, "status", "--root", tmp_path]
        done = subprocess.run(command, env=os.environ | job, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("module", ["ciuic.api", pytest.param("ciuic.trainer.main", marks=pytest.mark.train)])
def test_a_projects_copy_of_the_released_progress_module_does_not_disturb(tmp_path, module):
    (tmp_path / "ciuic_progress.py").write_bytes(contents(source(LATEST))["ciuic_progress.py"])
    program = f"import {module}, ciuic_progress; print(ciuic_progress.__file__)"
    found = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": str(tmp_path)}, text=True
    )
    assert found.splitlines()[-1] == str(tmp_path / "ciuic_progress.py")
