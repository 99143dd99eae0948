"""The stored archive holds the released commit."""

import lzma
import subprocess
import tarfile
from io import BytesIO

import pytest

from tests.compat.installation import CHECKOUT, SOURCE


def contents(archive):
    with tarfile.open(fileobj=BytesIO(archive)) as tar:
        return {item.name: tar.extractfile(item).read() for item in tar if item.isfile()}


def test_the_archive_equals_the_commit():
    stored = contents(lzma.decompress(SOURCE.read_bytes()))
    paths = {name.split("/")[0] for name in stored} - {"tests"} | {"tests/standin.py"}
    done = subprocess.run(
        ["git", "-C", CHECKOUT, "archive", "7a8e1b5", *paths], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip("commit 7a8e1b5 is not in this clone")
    assert stored == contents(done.stdout)
