"""Restores the runs in `tests/data/released/runs-RELEASE` as if that release had written them in a test's folder."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import xxhash

from contract.layout import RunDir
from tests.stored.releases import RELEASED


def restore(release: str, name: str, root: Path, folder: Path, webhook: str) -> tuple[RunDir, Path]:
    """The run, in `root`, and its project, in `folder`. Uses nothing of today's readers and writers."""
    (stored,) = RELEASED.glob(f"runs-{release}/runs/stored-{name}-*")
    run, project = root / stored.name, folder / name
    shutil.copytree(stored, run)
    shutil.copytree(stored.parents[1] / name, project, dirs_exist_ok=True)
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

    def relocated(path: Path) -> str:
        return pattern.sub(lambda found: json.dumps(str(places[found[0]]))[1:-1], path.read_text("utf-8"))

    for path in run.rglob("*"):
        checked = path.relative_to(run).parts[0] in {"checkpoints", "protected"}  # by size or checksum
        if path.suffix in {".json", ".jsonl", ".toml"} and not checked:
            path.write_text(relocated(path), "utf-8")
    for path in project.glob("backup/*/*/MANIFEST.json"):  # a replica names the folder that it came from
        _write_manifest(path, json.loads(relocated(path)))
    _restore_modification_times(run)
    return RunDir(path=run), project


def _write_manifest(path: Path, manifest: dict) -> None:
    del manifest["xxh3"]
    checksum = xxhash.xxh3_64_hexdigest(json.dumps(manifest, sort_keys=True).encode())
    path.write_text(json.dumps(manifest | {"xxh3": checksum}))


def _restore_modification_times(run: Path) -> None:
    """A custom script's checkpoint is recognized by them, and git does not keep them."""
    for path in sorted(run.glob("saves/*-saved.json")):
        save = json.loads(path.read_text())
        for folder in (Path(save["folder"]), run / "protected/kept" / save["training"] / path.stem):
            for name, (_, modified) in save["files"].items():
                if (folder / name).exists():
                    os.utime(folder / name, ns=(modified, modified))


def logged_losses(folder: Path) -> dict[str, float]:
    """By step, from the `events` file of a snapshot_* program. A step that was repeated counts once."""
    lines = map(str.split, (folder / "events").read_text().splitlines())
    return {words[1]: float(words[-1]) for words in lines if words[0] == "loss"}
