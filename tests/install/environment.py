"""Builds ciuic and installs it outside the checkout, without a network."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests.sources import CHECKOUT, ROOTS

DEPENDENCIES = Path(sysconfig.get_path("purelib"))


def run(*command, code=0, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def copy_source(folder):
    for package in ROOTS:
        shutil.copytree(CHECKOUT / package, folder / package, ignore=shutil.ignore_patterns("__pycache__"))
    for path in filter(Path.is_file, CHECKOUT.glob("[!.]*")):
        shutil.copy(path, folder)
    return folder


def build(kind, source):
    run(sys.executable, "-Pm", "hatchling", "build", "--target", kind, cwd=source)
    (built,) = (source / "dist").iterdir()
    return built


class Environment:
    """A virtual environment with `requirement` installed. Of the borrowed packages, those in `without` are hidden."""

    def __init__(self, folder, requirement, without=()):
        self.prefix = folder / "venv"
        self.python = self.prefix / "bin/python"
        self.variables = {
            "PATH": f"{self.python.parent}:{os.defpath}",
            "HOME": str(folder),
            "HF_HUB_OFFLINE": "1",
        }
        venv.create(self.prefix, symlinks=True)
        (self.site,) = self.prefix.glob("lib/*/site-packages")
        borrowed = folder / "borrowed"
        borrowed.mkdir()
        for path in DEPENDENCIES.iterdir():
            if "ciuic" not in path.name and path.name not in without:
                (borrowed / path.name).symlink_to(path)
        (self.site / "borrowed.pth").write_text(f"{borrowed}\n")
        options = ["--no-deps", "--no-index", "--no-build-isolation", "--no-compile"]
        run(self.python, "-Pm", "pip", "install", *options, requirement, env=self.variables)

    def ciuic(self, *arguments, cwd, code=0, **variables):
        return run("ciuic", *arguments, cwd=cwd, code=code, env=self.variables | variables)

    def files(self):
        """To detect writes, which permissions would not stop for root. Bytecode is Python's own cache."""
        paths = filter(Path.is_file, self.prefix.rglob("*"))
        return {path: path.stat().st_mtime_ns for path in paths if path.suffix != ".pyc"}
