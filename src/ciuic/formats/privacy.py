"""Who may read what a root holds: its owner alone, unless the user has opened the root to a group."""

import contextlib
import os
import shutil
import stat
from pathlib import Path

from ciuic.formats.layout import Root, SupervisorDir
from ciuic.system import nfs
from ciuic_hook.shared.saves.access import tighten


def mode_under(root: Path) -> int:
    """The mode for a directory that holds a run's text. The umask still applies.

    No umask opens a root: that takes the setgid bit or a default ACL. A plain `mkdir` inherits both, so they do not
    count in a root that everybody can read and whose parent has them too.
    """
    mode = root.stat().st_mode
    inherited = mode & stat.S_IROTH and _passes_on_group(root.resolve().parent)
    opened = mode & stat.S_IRGRP and _passes_on_group(root) and not (inherited or mode & stat.S_IWOTH)
    return stat.S_IRWXU | (mode & stat.S_IRWXG if opened else 0)


def make_root(root: Path) -> None:
    """Create it if it is missing, never opened. Otherwise as a program would, which may write into `runs` too."""
    if not root.is_dir():
        nfs.make_directory(root.parent, parents=True)
        nfs.make_directory(root, mode=0o700 if _passes_on_group(root.parent) else 0o777)


def make_shared(folder: Path) -> None:
    """Create a folder of a root in which every user of that root can write."""
    if not folder.is_dir():
        nfs.make_directory(folder)
        with contextlib.suppress(OSError):  # another user was faster, or the file system has no modes
            shutil.copymode(folder.parent, folder)


def make_supervisor_dir(root: Root) -> SupervisorDir:
    """This user's. One that an earlier release has left open is closed, since its log tells of new runs too."""
    make_root(root.path)
    place, mode = root.supervisor(os.getuid()), mode_under(root.path)
    make_shared(place.path.parent)
    nfs.make_directory(place.path, mode=mode)
    if mode == stat.S_IRWXU:
        tighten(str(place.path))
    return place


def _passes_on_group(folder: Path) -> bool:
    with contextlib.suppress(OSError):
        return bool(folder.stat().st_mode & stat.S_ISGID or os.getxattr(folder, "system.posix_acl_default"))
    return False
