"""Runs pytest on a Slurm 24.11 site of its own, as an ordinary user and under conda's Python. Needs root.

    python -P tests/cluster/site/run.py [OPTIONS] [PYTEST ARGUMENTS]   # default: tests/cluster
    python -P tests/cluster/site/run.py --exec bash                    # a shell instead

The site has its own mount, pid and network namespaces and ends with this process. It sees the checkout read-only.
"""

import argparse
import compileall
import os
import sys
import sysconfig
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(CHECKOUT))  # run by hand, with -P

from tests.cluster.site.build import CONTAINED, Cache, SiteError, require  # noqa: E402
from tests.sources import ROOTS  # noqa: E402

CACHE = Path(os.environ.get("SITE_CACHE") or CHECKOUT / "build" / "site")
FUSE = Path("/dev/fuse")


def parse() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--cache", type=Path, default=CACHE, help="the built files")
    parser.add_argument("--mirror", default="", help="Debian's archive (default: the one that apt uses)")
    parser.add_argument("--keep", type=Path, help="a directory that becomes the site's /tmp, to read later")
    parser.add_argument("--junitxml", type=Path, help="pytest's option, with a path outside the site")
    parser.add_argument("--exec", nargs=argparse.REMAINDER, help="run this command instead of pytest")
    return parser.parse_known_args()


def main() -> None:
    options, arguments = parse()
    cache = Cache(options.cache, options.mirror)
    try:
        if os.geteuid() != 0:
            raise SiteError("root is needed, for namespaces and for the site's users: sudo make test-site")
        if not FUSE.exists():
            raise SiteError("/dev/fuse is missing, which Apptainer needs: modprobe fuse")
        require("setpriv", "unshare")
        cache.build()
    except SiteError as error:
        sys.exit(f"site: {error}")
    for package in ROOTS:  # the site cannot write bytecode
        compileall.compile_dir(CHECKOUT / package, quiet=2)
    if options.junitxml:
        options.junitxml.write_text("")
        options.junitxml.chmod(0o666)
        arguments.append("--junitxml=/opt/junit.xml")
    environment = {
        "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
        "TERM": os.environ.get("TERM", "dumb"),
        "CHECKOUT": CHECKOUT,
        "VENV": sys.prefix,
        "PACKAGES": sysconfig.get_path("purelib"),
        "TREE": cache.root,
        "IMAGE_TREE": cache.image_root,
        "CONDA": cache.python,
        "APPTAINER": cache.apptainer,
        "IMAGE": cache.image,
        "JUNIT": options.junitxml.resolve() if options.junitxml else "",
        "KEEP": options.keep.resolve() if options.keep else "",
    }
    pytest = ["python", "-P", "-m", "pytest", "-p", "no:cacheprovider", "-o", "testpaths=tests/cluster"]
    enter = ["bash", str(Path(__file__).with_name("enter.sh")), *(options.exec or [*pytest, *arguments])]
    command = [*CONTAINED, "--net", "--uts", "--ipc", *enter]
    os.execvpe(command[0], command, {name: str(value) for name, value in environment.items()})


if __name__ == "__main__":
    main()
