"""Restores the runs in `tests/data/released/runs-04f725d` as if that release had written them in a test's folder."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

from contract.layout import RunDir
from tests.compat.public_names import RELEASED

STORED = RELEASED / "runs-04f725d"


def restore(name: str, root: Path, folder: Path, webhook: str) -> tuple[RunDir, Path]:
    """The run, in `root`, and its project, in `folder`. Uses nothing of today's readers and writers."""
    (stored,) = STORED.glob(f"runs/stored-{name}-*")
    run, project = root / stored.name, folder / name
    shutil.copytree(stored, run)
    shutil.copytree(STORED / name, project)
    for empty in ("requests", "checkpoints", "metrics"):  # git keeps no empty folders
        (run / empty).mkdir(exist_ok=True)
    places = {
        "/srv/runs": root,
        f"/srv/{name}": project,
        "/srv/slurm/slurm.conf": os.environ.get("SLURM_CONF", ""),
        "/opt/ciuic/.venv/bin": Path(sys.executable).parent,
        re.search(r"http://127\.0\.0\.1:\d+", (run / "run.toml").read_text())[0]: webhook,
    }
    pattern = re.compile("|".join(map(re.escape, places)))
    for path in run.rglob("*"):
        checked = path.relative_to(run).parts[0] in {"checkpoints", "protected"}  # by size or checksum
        if path.suffix in {".json", ".jsonl", ".toml"} and not checked:
            text = pattern.sub(lambda found: json.dumps(str(places[found[0]]))[1:-1], path.read_text("utf-8"))
            path.write_text(text, "utf-8")
    _restore_modification_times(run)
    return RunDir(path=run), project


def _restore_modification_times(run: Path) -> None:
    """A custom script's checkpoint is recognized by them, and git does not keep them."""
    for path in sorted(run.glob("saves/*-saved.json")):
        save = json.loads(path.read_text())
        for folder in (Path(save["folder"]), run / "protected/kept" / save["training"] / path.stem):
            for name, (_, modified) in save["files"].items():
                if (folder / name).exists():
                    os.utime(folder / name, ns=(modified, modified))
