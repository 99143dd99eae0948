"""Supplies `ciuic_progress` and the start-up hook to a custom training script whose environment has no ciuic."""

import os
from collections.abc import Mapping
from pathlib import Path

from ciuic.agent.command import hook_shell
from ciuic.system import files
from ciuic.system.installation import HOME
from ciuic_hook.shared.process_role import AGENT_PREFIX

_FILE = "ciuic_progress.py"


def supply(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Copy the module into `folder` and return the environment with that folder last on PYTHONPATH.

    A copy exposes nothing else of ciuic's environment, and the script's Python writes no bytecode there.
    """
    if not (folder / _FILE).exists():
        folder.mkdir(exist_ok=True)
        files.create_file(folder / _FILE, (HOME / _FILE).read_bytes())
    entries = filter(None, [environment.get("PYTHONPATH"), str(folder)])
    return {**environment, "PYTHONPATH": os.pathsep.join(entries)}


def install_hook(folder: Path) -> None:
    """Copy the hook into `folder`, and name this process there as the agent of its node.

    Several agents may do so at once: each file appears whole, and `sitecustomize.py` last.
    """
    package = HOME / "ciuic_hook"
    if not (folder / "sitecustomize.py").exists():
        folder.mkdir(parents=True, exist_ok=True)
        files.create_file(folder / hook_shell.FILE, hook_shell.TEXT.encode())
        copies = {str(path.relative_to(HOME)): path for path in [*package.rglob("*.py"), HOME / _FILE]}
        for name, source in {**copies, "sitecustomize.py": package / "sitecustomize.py"}.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            files.create_file(folder / name, source.read_bytes())
    node = os.environ.get("SLURMD_NODENAME", "")
    files.create_file(folder / f"{AGENT_PREFIX}{os.getpid()}", node.encode())


def with_hook(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """The environment in which Python loads the hook that is installed in `folder`."""
    entries = filter(None, [str(folder), environment.get("PYTHONPATH")])
    added = {"PYTHONPATH": os.pathsep.join(entries), "BASH_ENV": str(folder / hook_shell.FILE)}
    own = environment.get("BASH_ENV", "")
    if own and not (Path(own).parent / "ciuic_hook").is_dir():  # not that of a job that submits another
        added[hook_shell.CHAINED_VARIABLE] = own
    return {**environment, **added}
