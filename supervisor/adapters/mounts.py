"""On what kind of file system a directory lies: whether other hosts can write to it without our kernel knowing."""

import re
from pathlib import Path

from contract._mounts import mount_holding

# Types whose files other hosts may change. On these inotify sees only this host's writes.
_SHARED = re.compile(
    r"nfs\d?$|lustre|gpfs|beegfs|ceph|glusterfs|9p$|virtiofs|cifs|smb\d?|smbfs|afs|ocfs2|gfs2?$|panfs|wekafs|pvfs2|orangefs"
    r"|quobyte|daos|juicefs|fuse($|\.)"
)


def file_system_of(path: Path, mountinfo: str) -> str:
    """The type of the mount that holds this path, by the text of /proc/self/mountinfo; "" where none is found."""
    mount = mount_holding(path, mountinfo)
    return mount.kind if mount else ""


def is_shared(kind: str) -> bool:
    """Whether events of this kernel are not enough. An unknown type ("") counts as shared: polling is always right."""
    return not kind or _SHARED.match(kind) is not None
