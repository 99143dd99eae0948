"""Builds the guests' kernel and disk from Debian's packages. The configuration is applied at boot, by guest/init.sh."""

from functools import partial
from pathlib import Path

from tests.cluster.site.build import PYTHON, Builder, Parts

# Debian 13 has Slurm 24.11, and a user-mode Linux without the seccomp mode, whose system calls are much slower.
NEWER_SUITE = "testing"
NEWER = ("user-mode-linux", "slurmctld", "slurmd", "slurm-client")
PACKAGES = ",".join(f"{name}/{NEWER_SUITE}" for name in NEWER) + (
    ",systemd,systemd-sysv,dbus,dbus-user-session,libpam-systemd,udev,kmod,cron,openssh-server,munge"
    ",nfs-kernel-server,nfs-common,iproute2,procps,strace,hostname,tzdata,util-linux,mount,passwd"
    ",quota,e2fsprogs"
)
INIT = """\
#!/bin/sh -e
mount -t hostfs -o ro host /mnt
exec bash /mnt/checkout/tests/hosts/guest/init.sh
"""


class Image(Builder):
    """The tree, in which the kernel runs because it needs the tree's C library, and a disk with the same files."""

    def __init__(self, directory: Path, mirror: str = "") -> None:
        super().__init__(directory, mirror)
        self.disk = self.root.with_name("disk.img")

    def _parts(self) -> Parts:
        return {
            self.root: (partial(self._debian, variant="apt", other_suite=NEWER_SUITE), PACKAGES),
            self.python: (self._conda, f"python={PYTHON}"),
            self.disk: (self._disk, PACKAGES + INIT),
        }

    def _disk(self, disk: Path, _packages: str) -> None:
        init = self.root / "init"
        init.write_text(INIT)
        init.chmod(0o755)
        disk.unlink(missing_ok=True)
        self._run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-d", self.root, disk, "4G")
