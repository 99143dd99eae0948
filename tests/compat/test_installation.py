"""The stored archives and schemas are those of the released commits."""

import subprocess
import tarfile
from io import BytesIO

import pytest

from tests.compat.installation import source
from tests.compat.public_names import CHECKOUT, RELEASED, RELEASES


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


def test_the_frozen_schemas_equal_those_in_the_archive():
    archive = contents(source("04f725d"))
    folder = RELEASED / "schemas-04f725d"
    assert {f"supervisor/schemas/{path.name}": path.read_bytes() for path in folder.iterdir()} == {
        name: content for name, content in archive.items() if name.startswith("supervisor/schemas/")
    }
