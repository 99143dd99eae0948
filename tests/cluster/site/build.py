"""Builds the site's files from Debian's and conda-forge's packages. Each finished part is kept for the next run."""

import fcntl
import os
import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path

SUITE = "trixie"  # Slurm 24.11
# The image is of this older release. Its MariaDB client library also replaces trixie's, with which slurmdbd
# ends with error 5027.
IMAGE_SUITE = "bookworm"
PACKAGES = (
    "slurmctld,slurmd,slurm-client,slurmdbd,munge,mariadb-server,"
    "iproute2,procps,tini,mount,passwd,util-linux,hostname,tzdata,sudo,make,git,gcc,libc6-dev"
)
IMAGE_PACKAGES = "dash,bash,coreutils,libc6,libgcc-s1,libstdc++6,base-files,libmariadb3"
# The same minor version as ours, so that the site can use the packages of this environment.
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
# A command that runs this way dies with its caller, and takes its descendants and its mounts along.
CONTAINED = ("setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child")
INSTALL = {
    "mmdebstrap": "apt-get install mmdebstrap",
    "micromamba": "it is conda-forge's package micromamba; put the program on PATH",
    "ip": "apt-get install iproute2",
    "mkfs.ext4": "apt-get install e2fsprogs",
    "nsenter": "apt-get install util-linux",
    "openssl": "apt-get install openssl",
    "ssh": "apt-get install openssh-client",
    "setpriv": "apt-get install util-linux",
    "unshare": "apt-get install util-linux",
}


class SiteError(RuntimeError):
    """The site cannot be built or started; the message says what to do."""


def require(*programs: str) -> None:
    missing = [f"{name} is missing: {INSTALL[name]}" for name in programs if not shutil.which(name)]
    if missing:
        raise SiteError("\n".join(missing))


def debian_mirror() -> str:
    """The address from which apt gets Debian's main archive."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"]
    found = subprocess.run(query, capture_output=True, text=True, check=False).stdout.split()
    if not found:
        raise SiteError("apt knows no Debian archive: run apt-get update, or name one with MIRROR=URL")
    return found[0]


def _apt_proxies() -> list[str]:
    """mmdebstrap does not read this machine's apt.conf."""
    if not shutil.which("apt-config"):
        return []
    query = ["apt-config", "dump", "--no-empty", "Acquire::http::Proxy", "Acquire::https::Proxy"]
    return subprocess.run(query, capture_output=True, text=True, check=False).stdout.splitlines()


Parts = dict[Path, tuple[Callable[[Path, str], None], str]]


class Builder(ABC):
    """A directory with built parts. `make test-hosts` has one too."""

    def __init__(self, directory: Path, mirror: str = "") -> None:
        self.directory, self.mirror = directory.resolve(), mirror
        # Below a directory that only root can enter: the trees hold setuid programs that get no updates.
        self.root = self.directory / "debian" / SUITE
        self.python = self.directory / f"python{PYTHON}"

    @abstractmethod
    def _parts(self) -> Parts:
        """Each part, the method that builds it and its packages, in the order of building."""

    def missing(self) -> list[Path]:
        """The parts that are not finished, or were built from other packages."""
        return [
            path
            for path, (_, packages) in self._parts().items()
            if not (path.exists() and _stamp(path).exists() and _stamp(path).read_text() == packages)
        ]

    def build(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        self.root.parent.mkdir(mode=0o700, exist_ok=True)
        with (self.directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self.missing():
                require("mmdebstrap", "micromamba")
            for path in self.missing():
                print(f"building {path}", file=sys.stderr)
                _stamp(path).unlink(missing_ok=True)
                shutil.rmtree(path, ignore_errors=True)
                make, packages = self._parts()[path]
                make(path, packages)
                _stamp(path).write_text(packages)

    def _debian(self, tree: Path, packages: str, *, variant: str, other_suite: str = "") -> None:
        """A package written as `name/SUITE` comes from `other_suite`, with the dependencies that need to."""
        suite, mirror = tree.name, self.mirror or debian_mirror()
        options = [f"--variant={variant}", f"--include={packages}", "--dpkgopt=force-unsafe-io"]
        options += [f"--aptopt={line}" for line in _apt_proxies()]
        sources = [f"deb {mirror} {suite} main"]
        if other_suite:
            # The Release file of testing expires after a week, and a mirror may be older. Its signature is checked.
            sources.append(f"deb [check-valid-until=no] {mirror} {other_suite} main")
            options.append(f'--aptopt=APT::Default-Release "{suite}"')
        self._run("mmdebstrap", "--mode=root", *options, suite, tree, *sources)

    def _conda(self, prefix: Path, package: str) -> None:
        channel = ["--override-channels", "--channel", "conda-forge"]
        self._run("micromamba", "create", "--yes", "--quiet", "--prefix", prefix, *channel, package)

    def _run(self, *command: object) -> None:
        log = self.directory / "build.log"
        with log.open("w") as output:
            words = [*CONTAINED, "--mount-proc", *map(str, command)]
            done = subprocess.run(words, stdout=output, stderr=output, umask=0o022, check=False)
        if done.returncode:
            tail = "\n".join(log.read_text(errors="replace").splitlines()[-15:])
            raise SiteError(f"{tail}\nthe build failed; all its output is in {log}")


class Cache(Builder):
    """The parts of the site."""

    def __init__(self, directory: Path, mirror: str = "") -> None:
        super().__init__(directory, mirror)
        self.image_root = self.directory / "debian" / IMAGE_SUITE
        self.apptainer = self.directory / "apptainer"
        self.image = self.directory / f"python{PYTHON}.sif"

    def _parts(self) -> Parts:
        return {
            self.root: (partial(self._debian, variant="apt"), PACKAGES),
            self.image_root: (partial(self._debian, variant="extract"), IMAGE_PACKAGES),
            self.python: (self._conda, f"python={PYTHON}"),
            self.apptainer: (self._conda, "apptainer"),
            self.image: (self._image, IMAGE_PACKAGES),
        }

    def _image(self, image: Path, _packages: str) -> None:
        """A shell and conda's Python. Not compressed: the tests read it through FUSE."""
        inside = self.image_root / "opt" / "conda"
        shutil.rmtree(inside, ignore_errors=True)
        shutil.copytree(self.python, inside, symlinks=True, copy_function=os.link)
        path = f"PATH={self.apptainer}/bin:{os.environ['PATH']}"
        options = ["--force", "--disable-cache", "--mksquashfs-args", "-noI -noD -noF"]
        self._run("env", path, "apptainer", "build", *options, image, self.image_root)


def _stamp(part: Path) -> Path:
    return part.with_name(f"{part.name}.built")
