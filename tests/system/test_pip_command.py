"""The commands that messages suggest for changing ciuic's environment."""

import shlex
import subprocess
import sys

from ciuic.system import installation


def test_suggesting_a_command_leaves_the_loaded_modules_alone():
    """setuptools unloads distutils, with a warning, when anything asks its finder for pip."""
    program = (
        "import sys, distutils; from ciuic.system.installation import install_command;"
        "install_command('train'); assert sys.modules['distutils'] is distutils"
    )
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_an_environment_without_pip_is_changed_with_uv(monkeypatch, tmp_path):
    (tmp_path / "uv").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [str(tmp_path)])
        command = installation.pip_command("uninstall", "trainer")
    assert shlex.split(command) == ["uv", "pip", "uninstall", "--python", sys.executable, "trainer"]
