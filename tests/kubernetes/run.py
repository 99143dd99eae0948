"""Runs tests/kubernetes on a new one-node cluster. Needs root, and the Python of the development environment.

python -P tests/kubernetes/run.py test [PYTEST ARGUMENTS]
python -P tests/kubernetes/run.py exec bash    # any command on the node, with kubectl on PATH

The cluster has its own network, mounts and processes, and ends with that command.
"""

import argparse
import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from functools import partial
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(CHECKOUT))  # run by hand, with -P

from tests.cluster.site.build import CONTAINED, IMAGE_SUITE, Builder, Parts, SiteError, require  # noqa: E402

CACHE = CHECKOUT / "build" / "kubernetes"
IMAGE = "localhost/node-files:1"
NODE_ADDRESS = "10.88.0.1"
INSIDE = "TEST_KUBERNETES"


class Programs(Builder):
    def __init__(self, directory: Path, mirror: str = "") -> None:
        super().__init__(directory, mirror)
        self.runtime, self.image = self.root.with_name(IMAGE_SUITE), self.directory / "image.tar"
        self.kubernetes, self.etcd = self.directory / "kubernetes", self.directory / "etcd"

    def _parts(self) -> Parts:
        runtime = "containerd,runc,containernetworking-plugins,busybox-static"
        return {
            self.runtime: (partial(self._debian, variant="extract"), runtime),
            self.kubernetes: (self._conda, "kubernetes=1.34"),
            self.etcd: (self._conda, "etcd"),
            self.image: (self._image, IMAGE),
        }

    def _image(self, path: Path, name: str) -> None:
        """Only busybox, for the sandbox's idle process. A pod mounts /usr and Python from the node."""
        links = {folder: f"usr/{folder}" for folder in ("bin", "sbin", "lib", "lib64")}
        busybox = (self.runtime / "bin/busybox").read_bytes()
        layer = _tar({"busybox": busybox, "etc/passwd": b"root:x:0:0::/root:/bin/sh\n", "tmp": None, **links})
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "config": {"Cmd": ["/busybox", "sleep", "365d"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        }
        index = [{"Config": "config", "RepoTags": [name], "Layers": ["layer"]}]
        described = {"manifest.json": json.dumps(index).encode(), "config": json.dumps(config).encode()}
        path.write_bytes(_tar({**described, "layer": layer}))


def _tar(entries: dict[str, bytes | str | None]) -> bytes:
    """Each value is a file's content, a link's target, or None for a directory."""
    with io.BytesIO() as output:
        with tarfile.open(fileobj=output, mode="w") as archive:
            for name, value in entries.items():
                entry = tarfile.TarInfo(name)
                entry.mode = 0o755
                if value is None:
                    entry.type, entry.mode = tarfile.DIRTYPE, 0o1777
                elif isinstance(value, str):
                    entry.type, entry.linkname = tarfile.SYMTYPE, value
                else:
                    entry.size = len(value)
                archive.addfile(entry, io.BytesIO(value) if entry.size else None)
        return output.getvalue()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--cache", type=Path, default=CACHE, help="the programs, and the last cluster's logs")
    parser.add_argument("--mirror", default="", help="Debian's archive (default: the one that apt uses)")
    parser.add_argument("action", choices=["test", "exec"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if os.geteuid():
        raise SiteError("the cluster's namespaces need root")
    require("ip", "openssl", "setpriv", "unshare")
    programs = Programs(options.cache, options.mirror)
    programs.build()
    logs = programs.directory / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    variables = {
        INSIDE: "1",
        "PATH": f"{os.environ['PATH']}:/usr/sbin",
        "PROGRAMS": str(programs.directory),
        "RUNTIME": str(programs.runtime),
        "IMAGE": IMAGE,
        "NODE_ADDRESS": NODE_ADDRESS,
    }
    pytest = [sys.executable, "-P", "-m", "pytest", "-o", "testpaths=tests/kubernetes"]
    command = [*pytest, *options.arguments] if options.action == "test" else options.arguments or ["bash"]
    node = [
        *CONTAINED,
        "--mount-proc",
        "--net",
        "--uts",
        "--ipc",
        "bash",
        Path(__file__).with_name("node.sh"),
    ]
    direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    return subprocess.call([*node, *command], cwd=CHECKOUT, env=direct | variables)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SiteError as error:
        sys.exit(f"kubernetes: {error}")
