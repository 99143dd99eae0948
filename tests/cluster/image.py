"""The image of image/Dockerfile, built without a registry: the base is Debian from debootstrap, buildah the engine."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parents[2]
BASE, NAME = "localhost/ciuic-test-base", "localhost/ciuic-test"
_CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"

# `apptainer exec`, as far as a run depends on it: the host's processes, network and user, the image's own files, read-only,
# and what is bound. (The real one also binds the host's /tmp: here what is not named stays out.)
APPTAINER = """#!/bin/bash
set -e
shift
binds=(/dev /proc /sys)
while [[ $1 == --* ]]; do
  case $1 in
  --bind) binds+=("$2"); shift 2 ;;
  --pwd) inside=$2; shift 2 ;;
  --nv | --no-home) shift ;;
  *) echo "apptainer: unknown option $1" >&2; exit 255 ;;
  esac
done
exec unshare --mount bash -e -c '
  root=$1 inside=$2; shift 2
  mount --bind "$root" "$root"
  mount -t tmpfs none "$root/tmp"
  while [ "$1" != -- ]; do
    to=$root/${1#*:}; [ -d "$to" ] || mkdir -p "$to"
    mount --rbind "${1%%:*}" "$to"; shift
  done
  shift
  mount -o remount,bind,ro "$root"
  exec chroot "$root" /bin/sh -c "cd \\"\\$0\\" && exec \\"\\$@\\"" "$inside" "$@"
' - "$1" "${inside:-/}" "${binds[@]}" -- "${@:2}"
"""


def missing() -> str:
    """Why no image can be built here, "" when one can."""
    programs = [name for name in ("buildah", "debootstrap", "make") if not shutil.which(name)]
    if programs:
        return f"no image is built: {', '.join(programs)} missing; on Debian: apt-get install {' '.join(programs)}"
    return "" if os.geteuid() == 0 else "no image is built: a base system and mounts need root"


@contextlib.contextmanager
def built(place: Path) -> Iterator[Path]:
    """The root of the image's file system, for as long as it is needed; nothing is left of it."""
    conf = place / "storage.conf"
    conf.write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{place / "graph"}"\nrunroot = "{place / "run"}"\n'
    )
    environment = {**os.environ, "CONTAINERS_STORAGE_CONF": str(conf), "BUILDAH_ISOLATION": "chroot"}

    def buildah(*arguments: str) -> str:
        return _done(["buildah", *arguments], place, environment)

    try:
        _base(place / "base", place)
        container = buildah("from", "scratch")
        _done(["cp", "-a", f"{place / 'base'}/.", buildah("mount", container)], place)
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        buildah("config", "--env", path, container)
        buildah("commit", "--rm", container, BASE)
        shutil.rmtree(place / "base")
        names = [f"IMAGE={NAME}", f"BASE={BASE}", "ENGINE=buildah"]
        _done(["make", "-C", str(HERE), "image", *names], place, environment)
        yield Path(buildah("mount", buildah("from", "--pull-never", NAME)))
    finally:
        for what in (["umount", "--all"], ["rm", "--all"], ["rmi", "--all", "--force"]):
            subprocess.run(["buildah", *what], env=environment, capture_output=True, check=False)
        shutil.rmtree(place)


def _base(tree: Path, place: Path) -> None:
    """This machine's Debian, that gets its packages as this machine gets them."""
    release = dict(line.split("=", 1) for line in Path("/etc/os-release").read_text().splitlines() if line)
    suite = release["VERSION_CODENAME"].strip('"')
    _done(["debootstrap", "--variant=minbase", "--include=ca-certificates", suite, str(tree)], place)
    (tree / "etc/apt/sources.list").unlink(missing_ok=True)
    shutil.copytree("/etc/apt", tree / "etc/apt", dirs_exist_ok=True)
    shutil.copyfile(f"/{_CERTIFICATES}", tree / _CERTIFICATES)
    settings = ["[global]"]
    for line in _done([sys.executable, "-m", "pip", "config", "list"], place).splitlines():
        name, value = line.rpartition("=")[0].rpartition(".")[2], line.partition("=")[2].strip("'\"")
        places = [
            word for word in value.split() if not word.startswith("file:")
        ]  # directories of this machine
        if name == "find-links":
            for folder in filter(os.path.isdir, places):
                shutil.copytree(folder, f"{tree}{folder}", dirs_exist_ok=True)
        if places and name != "constraint" and f"{name} =" not in "".join(settings):
            settings.append(f"{name} = {' '.join(places)}")
    (tree / "etc/pip.conf").write_text("\n".join(settings) + "\n")


def _done(command: list[str], place: Path, environment: dict[str, str] | None = None) -> str:
    """What it printed."""
    with (place / "log").open("ab") as log:
        done = subprocess.run(
            command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True, check=False, timeout=2400
        )
    said = (place / "log").read_text(errors="replace")[-3000:]
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-3000:]}\n{said}"
    return done.stdout.strip()
