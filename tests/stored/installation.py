"""An environment that runs the real code of a release with this environment's dependencies.

The code comes from a stored archive, so the upgrade tests also run in a shallow clone or without git.
"""

import lzma
import shutil
import subprocess
import venv
from pathlib import Path

import typer

from ciuic.formats.layout import Root
from tests.sources import ROOTS
from tests.stored.releases import CHECKOUT, PACKAGES, RELEASED


def source(release):
    """From `git archive COMMIT 'ciuic*' contract slurm supervisor trainer configs tests/standin.py | xz -9e`."""
    return lzma.decompress((RELEASED / f"source-{release}.tar.xz").read_bytes())


class Released:
    def __init__(self, folder, release="0.1.0"):
        self.tree, self.python = folder / "released", folder / "venv/bin/python"
        self.tree.mkdir()
        subprocess.run(["tar", "-x", "-C", self.tree], input=source(release), check=True)
        venv.create(folder / "venv", symlinks=True)
        (packages,) = folder.glob("venv/lib/*/site-packages")
        (packages / "released.pth").write_text(f"{self.tree}\n{Path(typer.__file__).parents[1]}\n")
        self.standin = [str(self.python), "-P", str(self.tree / "tests/standin.py")]
        assert (
            self.run("-c", "import contract.layout as m; print(m.__file__)")
            == f"{self.tree}/contract/layout.py\n"
        )

    def run(self, *arguments, env=None):
        return subprocess.check_output([self.python, "-P", *arguments], env=env, text=True)

    def submit(self, recipe, root, *settings, env=None):
        overrides = [part for setting in settings for part in ("--set", setting)]
        output = self.run("-m", "ciuic", "submit", recipe, "--root", root, *overrides, env=env)
        return Root(path=root).run(output.split()[-1])

    def upgrade_in_place(self):
        """Replace the files, as `git pull` or `pip install --upgrade` does."""
        for package in (*PACKAGES, "ciuic_hook"):
            shutil.rmtree(self.tree / package, ignore_errors=True)
        for module in self.tree.glob("ciuic*.py"):
            module.unlink()
        for folder in (CHECKOUT / root for root in ROOTS):
            shutil.copytree(folder, self.tree, dirs_exist_ok=True)
        shutil.copy(CHECKOUT / "tests/standin.py", self.tree / "tests")  # it uses internal modules
