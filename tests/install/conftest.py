"""The built wheel in scratch environments that borrow this one's dependencies."""

import pytest

from tests.install.environment import Environment, build, copy_source


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    return build("wheel", copy_source(tmp_path_factory.mktemp("source")))


@pytest.fixture(scope="session")
def installed(wheel, tmp_path_factory):
    return Environment(tmp_path_factory.mktemp("installed"), wheel)
