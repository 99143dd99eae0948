"""Which roots count as opened to a group."""

import os
import stat
import struct

import pytest

from ciuic.formats import privacy
from ciuic.formats.layout import Root


@pytest.mark.parametrize(
    ("parent", "root", "run"),
    [
        (0o755, 0o755, 0o700),
        (0o755, 0o775, 0o700),  # umask 002
        (0o755, 0o750, 0o700),  # umask 027
        (0o755, 0o1777, 0o700),
        (0o755, 0o3777, 0o700),
        (0o755, 0o2700, 0o700),
        (0o755, 0o2750, 0o750),
        (0o755, 0o2755, 0o750),  # chmod g+rxs
        (0o755, 0o2770, 0o770),
        (0o755, 0o3770, 0o770),
        (0o2770, 0o2755, 0o700),  # mkdir in a project's folder
        (0o2770, 0o2750, 0o750),
    ],
    ids=oct,
)
def test_only_a_deliberate_mode_opens_a_root(tmp_path, parent, root, run):
    (folder := tmp_path / "runs").mkdir()
    tmp_path.chmod(parent)
    folder.chmod(root)
    assert privacy.mode_under(folder) == run


def test_a_default_acl_opens_it(tmp_path):
    tmp_path.chmod(0o750)
    owner, group, others = (0x01, 7), (0x04, 5), (0x20, 0)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *item, -1) for item in (owner, group, others))
    try:
        os.setxattr(tmp_path, "system.posix_acl_default", acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    assert privacy.mode_under(tmp_path) == 0o750
    privacy.make_root(tmp_path / "runs")
    assert privacy.mode_under(tmp_path / "runs") == 0o700


@pytest.mark.parametrize("parent", [0o755, 0o2770], ids=oct)
@pytest.mark.parametrize("umask", [0o002, 0o022, 0o027], ids=oct)
def test_a_root_that_ciuic_creates_is_never_opened(tmp_path, parent, umask):
    tmp_path.chmod(parent)
    before = os.umask(umask)
    try:
        privacy.make_root(root := tmp_path / "a" / "runs")
    finally:
        os.umask(before)
    assert privacy.mode_under(root) == 0o700


def test_the_supervisors_folder_of_an_earlier_release_is_closed(tmp_path):
    (folder := Root(path=tmp_path).supervisor(os.getuid()).path).mkdir(parents=True)
    folder.chmod(0o755)
    privacy.make_supervisor_dir(Root(path=tmp_path))
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
